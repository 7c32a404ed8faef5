"""Assertions shared by the removal tests."""

from __future__ import annotations

import json
from typing import Any

from tests.lab.hosts import on, runner


def succeeded(function: str, *arguments: str) -> dict[str, Any]:
    """Call a runner function that must succeed, and return its report."""
    code, report, process = runner(function, *arguments)
    assert code == 0, json.dumps(report, indent=1)[-5000:] + process.stderr[-3000:]
    step_durations = {
        step["name"]: step["elapsed"] for node in report["nodes"] for step in node["steps"]
    }
    print(
        f"\n{function} {' '.join(arguments)} took {report['elapsed']:.1f} s: "
        + json.dumps(step_durations)
    )
    return dict(report)


def list_minion_keys() -> list[str]:
    """Return every minion whose key the master has, accepted or not."""
    keys_by_status = json.loads(on("bootstrap", "salt-key", "--out=json", "--list=all").stdout)
    return sorted(name for minions in keys_by_status.values() for name in minions)


def is_blank(host: str) -> None:
    """Check that the host has no process or file of the cluster, except the epoch file."""
    leftovers = on(
        host, "sh", "-c",
        "ls -d /etc/kubernetes /etc/salt/minion /etc/salt/pki/minion /var/lib/cni /etc/systemd/system/kubelet.service; "
        "ls -A /var/lib/etcd /var/lib/kubelet /var/lib/containerd | grep -v :; "
        "pgrep --list-name 'kubelet|containerd|salt-minion|etcd|kube-|haproxy|pause'; "
        "ls /sys/class/net | grep -E 'cni0|flannel'; nft list tables | grep -E 'kube-proxy|flannel'; "
        "grep -E ' /var/lib/kubelet/| /run/containerd/' /proc/self/mounts",
        check=False,
    ).stdout  # fmt: skip
    assert leftovers.strip() == "", leftovers
    assert on(host, "cat", "/etc/metalk8s/expand-epoch").stdout.strip().isdigit()
