"""Measure how quickly runs get past a host that crashes or reboots, on the imitation of 134."""

from __future__ import annotations

import time
from collections.abc import Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from typing import Any
from unittest import mock

from bench.rows import LimitRow, MeasurementRow, Row
from tests.lab import attached_volume
from tests.lab.crashes import MAX_REBOOT_DELAY_S, crash, find_step, reboot
from tests.lab.hosts import ENVIRONMENT, kubectl, lab, run_successfully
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
            yield from _describe_crash("prepare", *crash("cp-1", "cp-1", "prepare"))
            yield from _measure_reboots("cp-2")
        finally:
            METALK8S_134.destroy()


def _measure_removal(name: str) -> Row:
    with ThreadPoolExecutor(1) as pool:
        removal = pool.submit(run_successfully, "remove_node", name, "force=True")
        kubectl("wait", "--for=delete", "--timeout=280s", *attached_volume.list_attachments())
        released_at = time.time()
    seconds = released_at - find_step(removal.result(), "guard")["started"]
    return LimitRow("remove_node force=True: volume released", seconds, MAX_VOLUME_RELEASE_S)


def _measure_replacement(name: str) -> Iterator[Row]:
    """Replace a dead node, and crash the new host during its deployment."""
    declare(name, SPARE, profile="worker")
    report, crashed_at = crash(name, SPARE, "replace_node", "force=True")
    seconds = sum(find_step(report, step)["elapsed"] for step in ("out_of_service", "register"))
    yield LimitRow("replace_node force=True: wait for the old Pods", seconds, MAX_POD_WAIT_S)
    yield from _describe_crash("deploy", report, crashed_at)


def _measure_reboots(name: str) -> Iterator[Row]:
    declare(name, profile="worker")
    for function, step in (("prepare", "prepare"), ("expand", "deploy")):
        seconds = reboot(name, function, step)
        yield LimitRow(f"a host reboots during {step}: step repeated", seconds, MAX_REBOOT_DELAY_S)


def _describe_crash(name: str, report: Mapping[str, Any], crashed_at: float) -> Iterator[Row]:
    step = find_step(report, name)
    assert not step["ok"]
    seconds = step["started"] + step["elapsed"] - crashed_at
    yield LimitRow(f"a host crashes during {name}: node failed", seconds, MAX_FAILURE_S)
    seconds = report["started"] + report["elapsed"] - crashed_at
    yield MeasurementRow(f"a host crashes during {name}: run ended", seconds)
