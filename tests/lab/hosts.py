"""Helpers that control the lab, using only its command line."""

from __future__ import annotations

import json
import logging
import os
import subprocess
import sys
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

log = logging.getLogger(__name__)

# The limit for each output stream of a failed command.
MAX_LOGGED_CHARACTERS = 4000
REPOSITORY = Path(__file__).resolve().parents[2]
# What the lab configures, as MetalK8s and an operator would.
SALTENV = "metalk8s-134.0.0"
PILLAR = "/etc/salt/metalk8s-expand/pillar/metalk8s_expand.sls"
LAB = str(REPOSITORY / "lab" / "lab")
# On the hosts of MetalK8s 133, python3 is missing or 3.6.
PYTHON = "/usr/bin/python3.13"
# The tests use a lab of their own, so that a developer's lab is not changed.
ENVIRONMENT = {**os.environ, "METALK8S_LAB_NAME": os.environ.get("TEST_LAB_NAME", "metalk8s-test")}
# Every command in a host starts Python. Use this one directly, not a slow wrapper such as pyenv's.
ENVIRONMENT["PATH"] = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"

ETCDCTL = (
    "etcdctl --endpoints=https://127.0.0.1:2379 --cacert=/etc/kubernetes/pki/etcd/ca.crt "
    "--cert=/etc/kubernetes/pki/etcd/healthcheck-client.crt --key=/etc/kubernetes/pki/etcd/healthcheck-client.key"
)
# The documented command for entering the Salt master's container.
EXEC = (
    "kubectl",
    "exec",
    "--namespace=kube-system",
    "salt-master-bootstrap",
    "--container=salt-master",
    "--",
)

Done = subprocess.CompletedProcess[str]


def lab(*words: str, timeout: float = 900, check: bool = True) -> Done:
    """Run ``./lab/lab``; its progress goes to the terminal."""
    return subprocess.run([LAB, *words], env=ENVIRONMENT, text=True, timeout=timeout, check=check)


def on(
    host: str, *command: str, stdin: str | None = None, timeout: float = 300, check: bool = True
) -> Done:
    """Run a command in a host and capture what it prints."""
    process = subprocess.run(
        [LAB, "exec", host, "--", *command],
        env=ENVIRONMENT,
        input=stdin,
        capture_output=True,
        text=True,
        timeout=timeout,
        check=False,
    )
    if check and process.returncode:
        raise AssertionError(
            f"{host}: {' '.join(command)} ended with {process.returncode}\n{process.stdout}\n{process.stderr}"
        )
    return process


def inside(*command: str, check: bool = True) -> Done:
    """Run a command in the master's container with the documented command line."""
    return on("bootstrap", *EXEC, *command, timeout=300, check=check)


def kubectl(*words: str, stdin: str | None = None) -> str:
    """Run kubectl on the bootstrap host and return its output."""
    return on("bootstrap", "kubectl", *words, stdin=stdin).stdout


def get(*words: str) -> Any:
    """Run ``kubectl get`` and return the parsed objects."""
    return json.loads(kubectl("get", *words, "--output=json"))


def runner(
    function: str, *arguments: str, timeout: float = 900, launcher: bool = False
) -> tuple[int, Any, Done]:
    """Call a runner function; return its exit code, its JSON document and the process result.

    With ``launcher``, use the ``metalk8s-expand`` command instead of ``salt-run``.
    """
    command = (
        ("metalk8s-expand", "--out=json", function)
        if launcher
        else ("salt-run", "--out=json", f"metalk8s_expand.{function}")
    )
    process = on("bootstrap", *command, *arguments, timeout=timeout, check=False)
    if process.returncode:
        # pytest shortens a result in an assertion message, but shows the log of a failed test.
        stdout = process.stdout[:MAX_LOGGED_CHARACTERS]
        stderr = process.stderr[-MAX_LOGGED_CHARACTERS:]
        log.warning("%s exited with %d:\n%s\n%s", function, process.returncode, stdout, stderr)
    return process.returncode, json.loads(process.stdout), process


def run_successfully(function: str, *arguments: str, launcher: bool = False) -> Any:
    """Call a runner function, require exit code 0, and return its result."""
    code, result, process = runner(function, *arguments, timeout=1800, launcher=launcher)
    assert code == 0, json.dumps(result, indent=1)[-5000:] + process.stderr[-3000:]
    return result


def running() -> dict[str, Any] | None:
    """Return the active or interrupted run that ``status`` reports."""
    current_run: dict[str, Any] | None = runner("status", "certificates=False")[1]["now"]
    return current_run


def kill_master() -> None:
    """Kill the first process of the Salt master's container, which ends the whole container.

    The kubelet starts it again.
    """
    on("bootstrap", "sh", "-ec", 'kill -9 "$(salt-master-container pid)"')


def until(what: str, holds: Callable[[], Any], timeout: float = 300, pause: float = 1) -> None:
    """Wait until the condition holds; fail after ``timeout`` seconds."""
    deadline = time.monotonic() + timeout
    while not holds():
        assert time.monotonic() < deadline, f"waited {timeout:.0f} s for {what}"
        time.sleep(pause)


def restart_master(*minions: str) -> None:
    """Restart the Salt master and wait until these minions respond again."""
    on("bootstrap", "salt-master-container", "restart", timeout=300)
    on("bootstrap", "salt-master-container", "wait", timeout=300)
    wait_for_minions(*minions)


def wait_for_minions(*minions: str) -> None:
    ping = ("salt", "--timeout=5", "--list", ",".join(minions), "test.ping")
    until("the minions to respond", lambda: not on("bootstrap", *ping, check=False).returncode)


def names(items: Sequence[Any] | dict[str, Any]) -> list[str]:
    """Return the sorted names of Kubernetes objects."""
    objects = items["items"] if isinstance(items, dict) else items
    return sorted(obj["metadata"]["name"] for obj in objects)


def is_true(item: dict[str, Any], condition: str) -> bool:
    """Return whether a condition of a Node or Pod is True."""
    return any(
        entry["type"] == condition and entry["status"] == "True"
        for entry in item["status"].get("conditions", ())
    )
