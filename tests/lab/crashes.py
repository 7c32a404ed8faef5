"""Crash or reboot a host while a run waits for one of its jobs."""

from __future__ import annotations

import time
from collections.abc import Iterator, Mapping
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager
from typing import Any

from tests.lab.hosts import lab, on, runner, until


def crash(name: str, host: str, function: str, *arguments: str) -> tuple[Any, float]:
    """Crash a host during its longest state job. Return the report and the time of the crash."""
    with _run_until_job(name, host, function, *arguments) as run:
        crashed_at = time.time()
        lab("kill", host)
    return run.result()[1], crashed_at


def reboot(name: str, function: str, step: str) -> float:
    """Reboot a host during its longest state job, and require the run to succeed.

    Return the seconds from the start of its minion until the step's last orchestration started.
    """
    with _run_until_job(name, name, function) as run:
        lab("kill", name)
        lab("start", name)
        until("the minion to start", lambda: _read_minion_start(name), 60)
        started_at = _read_minion_start(name)
    exit_code, report, _ = run.result()
    assert exit_code == 0, report
    # The report has the states of the last attempt, each with the start of that attempt.
    [node] = report["nodes"]
    states = [each for each in node["steps"] if each["name"].startswith(f"{step}: ")]
    delay_s = float(states[0]["started"]) - started_at
    assert delay_s > 0, "the step was not repeated"
    return delay_s


def find_step(report: Mapping[str, Any], name: str) -> Any:
    return next(step for node in report["nodes"] for step in node["steps"] if step["name"] == name)


@contextmanager
def _run_until_job(name: str, host: str, function: str, *arguments: str) -> Iterator[Future[Any]]:
    job = "kubelet.installed" if function == "prepare" else "state.highstate"
    search = ("grep", "-rqs", job, "/var/cache/salt/minion/proc")
    with ThreadPoolExecutor(1) as pool:
        run = pool.submit(runner, function, name, *arguments)
        until(job, lambda: not on(host, *search, check=False).returncode, 600)
        yield run


def _read_minion_start(host: str) -> float:
    """Return the time at which systemd has started the minion, or 0 if it has not."""
    query = ("show", "--timestamp=unix", "--value", "--property=ExecMainStartTimestamp")
    return float(on(host, "systemctl", *query, "salt-minion").stdout.strip().lstrip("@") or 0)
