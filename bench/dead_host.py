"""Measure how quickly runs get past a crashed host, on the imitation of MetalK8s 134."""

from __future__ import annotations

import time
from collections.abc import Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from typing import Any
from unittest import mock

from bench.rows import LimitRow, MeasurementRow, Row
from tests.lab import attached_volume
from tests.lab.hosts import ENVIRONMENT, kubectl, lab, on, run_successfully, runner, until
from tests.lab.imitation import METALK8S_134
from tests.lab.test_node_changes import SPARE, declare, write_declaration

MAX_VOLUME_RELEASE_S = 30
MAX_POD_WAIT_S = 15
MAX_FAILURE_S = 90


def run_benchmarks() -> Iterator[Row]:
    with mock.patch.dict(ENVIRONMENT, METALK8S_134.settings):
        try:
            METALK8S_134.create()
            METALK8S_134.install_archive()
            write_declaration({})
            for name in ("worker-1", "infra-1"):
                declare(name, profile="worker")
            run_successfully("expand")
            attached_volume.attach_to("infra-1")
            attached_volume.run_protected_pod("worker-1")
            lab("kill", "infra-1")
            lab("kill", "worker-1")
            yield _measure_removal("infra-1")
            yield from _measure_replacement("worker-1")
            declare("cp-1", profile="worker")
            yield from _describe_crash("prepare", *_crash("cp-1", "cp-1", "prepare"))
        finally:
            METALK8S_134.destroy()


def _measure_removal(name: str) -> Row:
    with ThreadPoolExecutor(1) as pool:
        removal = pool.submit(run_successfully, "remove_node", name, "force=True")
        kubectl("wait", "--for=delete", "--timeout=280s", *attached_volume.list_attachments())
        released_at = time.time()
    seconds = released_at - _find_step(removal.result(), "guard")["started"]
    return LimitRow("remove_node force=True: volume released", seconds, MAX_VOLUME_RELEASE_S)


def _measure_replacement(name: str) -> Iterator[Row]:
    """Replace a dead node, and crash the new host during its deployment."""
    declare(name, SPARE, profile="worker")
    report, crashed_at = _crash(name, SPARE, "replace_node", "force=True")
    seconds = sum(_find_step(report, step)["elapsed"] for step in ("out_of_service", "register"))
    yield LimitRow("replace_node force=True: wait for the old Pods", seconds, MAX_POD_WAIT_S)
    yield from _describe_crash("deploy", report, crashed_at)


def _crash(name: str, host: str, function: str, *arguments: str) -> tuple[Any, float]:
    """Crash a host during its longest state job. Return the report and the time of the crash."""
    job = "kubelet.installed" if function == "prepare" else "state.highstate"
    search = ("grep", "-rqs", job, "/var/cache/salt/minion/proc")
    with ThreadPoolExecutor(1) as pool:
        run = pool.submit(runner, function, name, *arguments)
        until(job, lambda: not on(host, *search, check=False).returncode, 600)
        crashed_at = time.time()
        lab("kill", host)
    return run.result()[1], crashed_at


def _describe_crash(name: str, report: Mapping[str, Any], crashed_at: float) -> Iterator[Row]:
    step = _find_step(report, name)
    assert not step["ok"]
    seconds = step["started"] + step["elapsed"] - crashed_at
    yield LimitRow(f"a host crashes during {name}: node failed", seconds, MAX_FAILURE_S)
    seconds = report["started"] + report["elapsed"] - crashed_at
    yield MeasurementRow(f"a host crashes during {name}: run ended", seconds)


def _find_step(report: Mapping[str, Any], name: str) -> Any:
    return next(step for node in report["nodes"] for step in node["steps"] if step["name"] == name)
