"""Measure how quickly runs get past a host that crashes or reboots."""

from __future__ import annotations

import time
from collections.abc import Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from typing import Any

from bench import lab, limits
from bench.rows import Sample, compare
from tests.lab import attached_volume, hosts
from tests.lab.crashes import crash, find_step, reboot
from tests.lab.hosts import get, kubectl, run_successfully
from tests.lab.test_node_changes import SPARE, declare, write_declaration


def measure_round() -> Iterator[Sample]:
    lab.restore()
    lease = get("lease", lab.BOOTSTRAP, "--namespace=kube-node-lease")
    for guard, seconds in _measure_waits():
        yield compare(guard, seconds, lease["spec"]["leaseDurationSeconds"])


def _measure_waits() -> Iterator[tuple[limits.Guard, float]]:
    write_declaration({})
    for name in ("worker-1", "infra-1"):
        declare(name, profile="worker")
    run_successfully("expand")
    attached_volume.attach_to("infra-1")
    attached_volume.run_protected_pod("worker-1")
    hosts.lab("kill", "infra-1")
    hosts.lab("kill", "worker-1")
    yield limits.VOLUME_RELEASE, _time_volume_release("infra-1")

    # The host that replaces the dead one crashes too, during its deployment.
    declare("worker-1", SPARE, profile="worker")
    report, crashed_at = crash("worker-1", SPARE, "replace_node", "force=True")
    steps = [find_step(report, name) for name in ("out_of_service", "register")]
    yield limits.OLD_PODS, sum(step["elapsed"] for step in steps)
    yield limits.CRASH_IN_DEPLOY, _find_failure_time(report, "deploy") - crashed_at

    declare("cp-1", profile="worker")
    report, crashed_at = crash("cp-1", "cp-1", "prepare")
    yield limits.CRASH_IN_PREPARE, _find_failure_time(report, "prepare") - crashed_at

    declare("cp-2", profile="worker")
    yield limits.REBOOT_IN_PREPARE, reboot("cp-2", "prepare", "prepare")
    yield limits.REBOOT_IN_DEPLOY, reboot("cp-2", "expand", "deploy")


def _time_volume_release(name: str) -> float:
    """Remove a dead node. Return the seconds from its first step until its volume is detached."""
    with ThreadPoolExecutor(1) as pool:
        removal = pool.submit(run_successfully, "remove_node", name, "force=True")
        kubectl("wait", "--for=delete", "--timeout=280s", *attached_volume.list_attachments())
        released_at = time.time()
    return released_at - find_step(removal.result(), "guard")["started"]


def _find_failure_time(report: Mapping[str, Any], name: str) -> float:
    step = find_step(report, name)
    if step["ok"]:
        raise RuntimeError(f"{name} has succeeded, so the host crashed too late")
    return step["started"] + step["elapsed"]
