"""Test the lock with a real API server.

The tests cover concurrent processes, frozen and killed holders, and an API that stops responding.
"""

from __future__ import annotations

import json
import os
import select
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import mock
import pytest

from metalk8s_expand.deployments.standalone.host import fence
from metalk8s_expand.platform.clock import Clock
from metalk8s_expand.platform.errors import LockedError
from metalk8s_expand.platform.kubernetes.client import Kube, LeaseClient
from metalk8s_expand.platform.kubernetes.objects import LEASE_NAME, LEASE_NAMESPACE
from metalk8s_expand.runs.locking import lock
from metalk8s_expand.runs.locking.holder import describe_this_process
from metalk8s_expand.runs.locking.lock import Lock, acquire
from metalk8s_expand.runs.locking.rules import ANNOTATION_PREFIX, DURATION_S
from tests.fakes.clock import FakeClock
from tests.integration.apiserver import ApiServer
from tests.timing import GENEROUS_S, eventually

ROOT = Path(__file__).resolve().parents[2]
WORKER = Path(__file__).with_name("lock_worker.py")
CROWD = 20


class SkippingClock(FakeClock):
    """Skips waits, so that a Lease of the real duration expires at once for one candidate.

    A short Lease would also expire whenever a busy machine delays its holder.
    """

    def now(self) -> float:
        return time.time()


@pytest.fixture
def kube(server: ApiServer) -> Iterator[Kube]:
    """Return an administrator's client; the Lease does not exist before the test."""
    client = Kube.from_kubeconfig(str(server.admin))
    path = f"/apis/coordination.k8s.io/v1/namespaces/{LEASE_NAMESPACE}/leases/{LEASE_NAME}"
    eventually(
        "the namespace is there", lambda: client.get(f"/api/v1/namespaces/{LEASE_NAMESPACE}")
    )
    client.request("DELETE", path)
    yield client
    client.request("DELETE", path)


@pytest.fixture
def log(tmp_path: Path) -> Path:
    """Return the file in which the processes record their actions."""
    path = tmp_path / "log"
    path.write_text("")
    return path


def start(
    server: ApiServer, log: Path, mode: str, duration: int = DURATION_S, **options: Any
) -> subprocess.Popen[bytes]:
    worker_options = {
        "kubeconfig": str(server.admin),
        "mode": mode,
        "log": str(log),
        "duration": duration,
        "hold_at_most_s": GENEROUS_S,
        **options,
    }
    worker_options["epoch_file"] = str(log.parent / "etc" / "expand-epoch")
    environment = {**os.environ, "PYTHONPATH": str(ROOT / "salt" / "_utils")}
    return subprocess.Popen(
        [sys.executable, str(WORKER), json.dumps(worker_options)],
        env=environment,
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
    )


class Worker:
    """A process that holds the lock and executes commands."""

    def __init__(self, process: subprocess.Popen[bytes]) -> None:
        self.process = process
        self.epoch = int(self.answer()["epoch"])

    def tell(self, command: str) -> None:
        assert self.process.stdin
        self.process.stdin.write(f"{command}\n".encode())
        self.process.stdin.flush()

    def answer(self) -> dict[str, Any]:
        assert self.process.stdout
        assert select.select([self.process.stdout], [], [], GENEROUS_S)[0], (
            "the worker says nothing"
        )
        return dict(json.loads(self.process.stdout.readline()))

    def signal(self, number: signal.Signals) -> None:
        self.process.send_signal(number)

    def is_stopped(self) -> bool:
        return (
            Path(f"/proc/{self.process.pid}/stat").read_text().rpartition(")")[2].split()[0] == "T"
        )


@pytest.fixture
def worker(server: ApiServer, kube: Kube, log: Path) -> Iterator[Worker]:
    """Start a worker that holds the lock."""
    process = start(server, log, "run")
    try:
        yield Worker(process)
    finally:
        process.kill()
        process.communicate()


def take(kube: Kube, wait_s: float = 0.0, clock: Clock | None = None) -> Lock:
    """Acquire the lock as another run."""
    return acquire(
        LeaseClient(kube),
        describe_this_process("run-2", "the test"),
        wait_s,
        clock=clock or Clock(),
    )


def take_after_expiry(kube: Kube) -> Lock:
    """Acquire the lock from a holder that no longer renews it."""
    return take(kube, wait_s=2 * DURATION_S, clock=SkippingClock())


def gather(process: subprocess.Popen[bytes]) -> list[dict[str, Any]]:
    """Return the result of each process of the crowd."""
    try:
        output, _ = process.communicate(timeout=2 * GENEROUS_S)
    finally:
        process.kill()
    assert process.returncode == 0
    return [json.loads(line) for line in output.decode().splitlines()]


@pytest.mark.slow
def test_twenty_concurrent_processes_yield_single_holder(
    server: ApiServer, kube: Kube, log: Path
) -> None:
    results = gather(start(server, log, "crowd", count=CROWD, wait_s=0, told=CROWD - 1))
    rejections = [result for result in results if "retcode" in result]
    [holder] = [result for result in results if "epoch" in result]
    assert [result["retcode"] for result in rejections] == [LockedError.retcode] * (CROWD - 1)
    assert all(
        f"turn of {holder['pid']} (run crowd of " in result["message"] for result in rejections
    )
    assert all(f" on {os.uname().nodename}, " in result["message"] for result in rejections)


@pytest.mark.full
def test_twenty_waiting_processes_hold_lock_one_after_another(
    server: ApiServer, kube: Kube, log: Path
) -> None:
    results = gather(start(server, log, "crowd", count=CROWD, wait_s=GENEROUS_S, told=0))
    lines = [line.split() for line in log.read_text().splitlines()]
    assert [line[0] for line in lines] == ["enter", "leave"] * CROWD
    assert [line[1:] for line in lines[::2]] == [line[1:] for line in lines[1::2]], (
        "who entered left, before the next came"
    )
    epochs = [int(line[2]) for line in lines[::2]]
    assert epochs == list(range(epochs[0], epochs[0] + CROWD))
    assert sorted(result["epoch"] for result in results) == epochs


def test_lock_of_live_holder_is_not_taken_over(worker: Worker, kube: Kube) -> None:
    class RenewingClock(SkippingClock):
        """Each pause of the candidate lasts half of the Lease, and the holder renews meanwhile."""

        def sleep(self, seconds: float) -> None:
            # The check before a change renews the Lease once the last renewal is this old.
            time.sleep(lock.MAX_LEASE_AGE_S)
            worker.tell("change")
            assert worker.answer()["changed"]
            super().sleep(DURATION_S / 2)

    wait_s = 2 * DURATION_S
    with pytest.raises(
        LockedError,
        match=rf"after {wait_s} s of waiting: a worker \(run run-1 of .*\), since ",
    ):
        take(kube, wait_s, RenewingClock())
    worker.tell("change")
    assert worker.answer()["changed"]
    worker.tell("release")
    worker.answer()
    assert take(kube).epoch == worker.epoch + 1


def test_lock_of_holder_killed_on_this_host_is_taken_over_immediately(
    server: ApiServer, kube: Kube, log: Path
) -> None:
    process = start(server, log, "run", 600)
    holder = Worker(process)
    with pytest.raises(LockedError):
        take(kube)
    holder.signal(signal.SIGSTOP)
    with pytest.raises(LockedError):
        take(kube)
    holder.signal(signal.SIGKILL)
    process.wait(GENEROUS_S)
    with take(kube) as new_lock:
        assert new_lock.epoch == holder.epoch + 1


@pytest.fixture
def distant(server: ApiServer, kube: Kube, log: Path) -> Iterator[Worker]:
    """Start a worker that claims to run on another host."""
    process = start(server, log, "run", elsewhere=True)
    try:
        yield Worker(process)
    finally:
        process.kill()
        process.communicate()


def test_lock_of_holder_killed_on_other_host_is_taken_over_after_expiry(
    distant: Worker, kube: Kube
) -> None:
    worker = distant
    worker.signal(signal.SIGKILL)
    worker.process.wait(GENEROUS_S)
    clock = SkippingClock()
    killed_at = clock.monotonic()
    with pytest.raises(LockedError):
        take(kube)
    with take(kube, 2 * DURATION_S, clock) as new_lock:
        assert DURATION_S < clock.monotonic() - killed_at < DURATION_S + 2 * lock.POLL_INTERVAL_S
        assert new_lock.epoch == worker.epoch + 1
        new_lock.check()


def test_frozen_holder_detects_lost_lock_before_next_change(
    worker: Worker, kube: Kube, log: Path
) -> None:
    worker.tell("change")
    assert worker.answer()["changed"]
    worker.signal(signal.SIGSTOP)
    eventually("the worker is stopped", worker.is_stopped)
    with take_after_expiry(kube) as new_lock:
        assert new_lock.epoch == worker.epoch + 1
        before = log.read_text()
        # The holder trusts its last renewal for this long.
        time.sleep(lock.MAX_LEASE_AGE_S)
        worker.signal(signal.SIGCONT)
        worker.tell("change")
        error = worker.answer()
        assert (error["type"], error["retcode"]) == ("LockLostError", 9)
        assert "this run has lost the lock, so it stops before its next change" in error["message"]
        assert log.read_text() == before
        new_lock.check()


def test_process_frozen_between_check_and_change_is_rejected_by_host(
    worker: Worker, kube: Kube, log: Path
) -> None:
    """The Lease alone would admit the change."""
    worker.tell("freeze and change")
    eventually("the worker is stopped", worker.is_stopped)
    with take_after_expiry(kube) as new_lock:
        path = log.parent / "etc" / "expand-epoch"
        fence.check_fencing_epoch(str(path), new_lock.epoch)
        worker.signal(signal.SIGCONT)
        error = worker.answer()
        assert (error["type"], error["retcode"]) == ("LockLostError", 9)
        assert (
            f"the epoch {worker.epoch}, but a job with the epoch {new_lock.epoch} has already run"
            in error["message"]
        )
        assert log.read_text() == ""
        assert path.read_text() == f"{new_lock.epoch}\n"


@pytest.mark.full
def test_holder_tolerates_frozen_api_until_lease_expires(server: ApiServer, kube: Kube) -> None:
    clock = SkippingClock()
    short_timeout_client = Kube.from_kubeconfig(str(server.admin), timeout=2)
    with take(short_timeout_client, wait_s=DURATION_S, clock=clock) as held_lock:
        with Frozen(server):
            clock.sleep(0.4 * DURATION_S)
            held_lock.tick()
            held_lock.check()
        # Only renewals keep the lock for another whole duration.
        for _ in range(12):
            clock.sleep(DURATION_S / 12)
            held_lock.tick()
            held_lock.check()
        with Frozen(server), mock.patch.object(LeaseClient, "update") as update:
            clock.sleep(DURATION_S)
            with pytest.raises(LockedError, match="it was not renewed for"):
                held_lock.check()
        update.assert_not_called()


class Frozen:
    """Suspend the API server, so that it neither responds nor closes its connections."""

    def __init__(self, server: ApiServer) -> None:
        self._pid = server._daemon._process.pid

    def __enter__(self) -> None:
        os.kill(self._pid, signal.SIGSTOP)

    def __exit__(self, *_: object) -> None:
        os.kill(self._pid, signal.SIGCONT)


def test_lease_is_readable_with_kubectl_and_keeps_external_annotations(
    server: ApiServer, kube: Kube
) -> None:
    lease = ["--namespace", LEASE_NAMESPACE, "lease", LEASE_NAME]
    with take(kube) as held_lock:
        result = server.kubectl("get", *lease, "--output=json")
        stored = json.loads(result.stdout)
        annotations = {
            key.partition("/")[2]: value for key, value in stored["metadata"]["annotations"].items()
        }
        assert (annotations["run"], annotations["doing"], annotations["host"]) == (
            "run-2",
            "the test",
            os.uname().nodename,
        )
        assert stored["spec"]["holderIdentity"] in server.kubectl("get", *lease).stdout
        assert held_lock.epoch == stored["spec"]["leaseTransitions"]
        annotated = server.kubectl("annotate", *lease, "example.com/note=kept")
        assert annotated.returncode == 0, annotated.stderr
        time.sleep(lock.MAX_LEASE_AGE_S)
        held_lock.check()
    after = json.loads(server.kubectl("get", *lease, "--output=json").stdout)
    assert "holderIdentity" not in after["spec"]
    # The next run has a greater ID than the last one.
    last = {f"{ANNOTATION_PREFIX}run": "run-2"}
    assert after["metadata"]["annotations"] == {"example.com/note": "kept", **last}


def test_deleted_lease_is_lost_and_next_holder_gets_higher_epoch(
    server: ApiServer, kube: Kube
) -> None:
    with take(kube) as first:
        time.sleep(lock.MAX_LEASE_AGE_S)
        deleted = server.kubectl("delete", "--namespace", LEASE_NAMESPACE, "lease", LEASE_NAME)
        assert deleted.returncode == 0, deleted.stderr
        with pytest.raises(LockedError, match="another client deleted the Lease"):
            first.check()
        assert LeaseClient(kube).get() is None, "it is not made again behind the operator's back"
        with take(kube) as second:
            assert second.epoch > first.epoch
            first.release()
            second.check()


def test_lock_needs_only_the_documented_permissions(server: ApiServer, kube: Kube) -> None:
    """Acquire and renew the lock with nothing but the documented role."""
    kube.create(
        f"/api/v1/namespaces/{LEASE_NAMESPACE}/serviceaccounts", {"metadata": {"name": "lock"}}
    )
    roles = f"/apis/rbac.authorization.k8s.io/v1/namespaces/{LEASE_NAMESPACE}"
    group = {"apiGroups": ["coordination.k8s.io"], "resources": ["leases"]}
    rules = [
        {**group, "verbs": ["create"]},
        {**group, "resourceNames": [LEASE_NAME], "verbs": ["get", "update"]},
    ]
    kube.create(f"{roles}/roles", {"metadata": {"name": "lock"}, "rules": rules})
    binding = {
        "metadata": {"name": "lock"},
        "roleRef": {"apiGroup": "rbac.authorization.k8s.io", "kind": "Role", "name": "lock"},
        "subjects": [{"kind": "ServiceAccount", "name": "lock", "namespace": LEASE_NAMESPACE}],
    }
    kube.create(f"{roles}/rolebindings", binding)
    token = kube.create(
        f"/api/v1/namespaces/{LEASE_NAMESPACE}/serviceaccounts/lock/token",
        {"spec": {"expirationSeconds": 600}},
    )
    restricted_client = Kube.from_kubeconfig(
        str(server.kubeconfig("lock", {"token": token["status"]["token"]}))
    )
    with take(restricted_client) as held_lock:
        time.sleep(lock.MAX_LEASE_AGE_S)
        held_lock.check()
    take(restricted_client).release()
