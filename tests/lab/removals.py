"""Checks that the tests of removals share."""

from __future__ import annotations

import json
from typing import Any

from tests.lab.hosts import on, runner


def succeeded(function: str, *arguments: str) -> dict[str, Any]:
    """Call a runner function that must succeed, and return its report."""
    code, report, done = runner(function, *arguments)
    assert code == 0, json.dumps(report, indent=1)[-5000:] + done.stderr[-3000:]
    took = {step["name"]: step["elapsed"] for node in report["nodes"] for step in node["steps"]}
    print(f"\n{function} {' '.join(arguments)} took {report['elapsed']:.1f} s: " + json.dumps(took))
    return dict(report)


def is_blank(host: str) -> None:
    """Check that the host has no process or file of the cluster, except the epoch file."""
    left = on(
        host, "sh", "-c",
        "ls -d /etc/kubernetes /etc/salt/minion /etc/salt/pki/minion /var/lib/cni /etc/systemd/system/kubelet.service; "
        "ls -A /var/lib/etcd /var/lib/kubelet /var/lib/containerd | grep -v :; "
        "pgrep --list-name 'kubelet|containerd|salt-minion|etcd|kube-|haproxy|pause'; "
        "ls /sys/class/net | grep -E 'cni0|flannel'; nft list tables | grep -E 'kube-proxy|flannel'; "
        "grep -E ' /var/lib/kubelet/| /run/containerd/' /proc/self/mounts",
        check=False,
    ).stdout  # fmt: skip
    assert left.strip() == "", left
    assert on(host, "cat", "/etc/metalk8s/expand-epoch").stdout.strip().isdigit()
