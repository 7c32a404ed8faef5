"""The clients of ``make chaos`` against a real etcd and a real API server."""

from __future__ import annotations

import json
import shutil
import subprocess
import sys
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import pytest

from tests.chaos import https, invariants, linearizability
from tests.integration.apiserver import ApiServer
from tests.integration.etcd_host import Host, Site
from tests.timing import GENEROUS_S, eventually

pytestmark = pytest.mark.slow

ROOT = Path(__file__).resolve().parents[2]


@pytest.fixture
def keys(site: Site, tmp_path: Path) -> Path:
    """Copy the credentials as a run copies them from the bootstrap host."""
    copied(tmp_path / "keys" / "etcd", site.pki / "ca.crt", site.pki / "client")
    return tmp_path / "keys"


def copied(place: Path, authority: Path, client: Path) -> None:
    place.mkdir(parents=True)
    sources = (authority, client.with_suffix(".crt"), client.with_suffix(".key"))
    for name, source in zip(https.FILES, sources, strict=True):
        shutil.copy(source, place / name)


def members(what: str, keys: Path, *words: str) -> str:
    argv = [sys.executable, "-m", "tests.chaos.etcd_state", what, f"--keys={keys}", *words]
    result = subprocess.run(
        argv, cwd=ROOT, capture_output=True, text=True, timeout=120, check=False
    )
    assert result.returncode == 0, result.stderr
    return result.stdout


def beside(module: str, *words: str) -> subprocess.Popen[str]:
    argv = [sys.executable, "-m", f"tests.chaos.{module}", *words]
    process = subprocess.Popen(
        argv, cwd=ROOT, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
    )
    assert process.stdout
    assert process.stdout.readline() == "ready\n"
    return process


def lines(path: Path) -> list[dict[str, Any]]:
    return [json.loads(line) for line in path.read_text().splitlines()]


# This test comes first: the API server of the next test uses the same addresses until the end of
# the file.
@pytest.mark.full
def test_collect_returns_history_of_each_member(trio: list[Host], keys: Path) -> None:
    """Each member reports its own history, hash, member list and cluster ID.

    A compacted history has a floor.
    """
    trio = trio[:3]
    for number in range(6):
        trio[0].put(f"/registry/configmaps/chaos/key-{number % 2}", f"v{number}")
    endpoints = [f"{host.name}={host.address}" for host in trio]
    names = [host.name for host in trio]
    collected = json.loads(members("collect", keys, "--start=1", *endpoints))
    assert invariants.etcd_problems(collected, names) == []
    assert [len(member["events"]) for member in collected["members"]] == [6, 6, 6]
    assert linearizability.problems([], invariants.member_histories(collected)) == []
    third_revision = collected["members"][0]["events"][2]["revision"]
    assert trio[0].ctl("compact", str(third_revision)).returncode == 0
    collected = json.loads(members("collect", keys, "--start=1", *endpoints))
    assert invariants.etcd_problems(collected, names) == []
    assert [(member["floor"], len(member["events"])) for member in collected["members"]] == [
        (third_revision, 3)
    ] * 3


@pytest.mark.full
def test_workload_and_watch_detect_lost_write(
    server: ApiServer, keys: Path, tmp_path: Path
) -> None:
    """Write for a while: the histories contain every acknowledged write.

    The check reports a loss if one event is removed from the history.
    """
    copied(keys / "kubernetes", server.root / "pki/ca.crt", server.root / "pki/admin")
    endpoint = f"one={urlsplit(server.url).hostname}"
    start = int(members("revision", keys, endpoint))
    watch = beside(
        "etcd_state",
        "watch",
        f"--keys={keys}",
        f"--log={tmp_path / 'seen'}",
        f"--start={start}",
        endpoint,
    )
    workload = beside("workload", f"--keys={keys}", f"--log={tmp_path / 'operations'}", endpoint)

    def has_enough_writes() -> bool:
        # The last line may be incomplete.
        complete = (tmp_path / "operations").read_text().split("\n")[:-1]
        so_far = [linearizability.operation(json.loads(line)) for line in complete]
        return len(linearizability.acknowledged(so_far)) > 20

    eventually("more than 20 writes are acknowledged", has_enough_writes)
    workload.communicate(timeout=GENEROUS_S)
    collected = json.loads(members("collect", keys, f"--start={start}", endpoint))
    histories = invariants.member_histories(collected)
    eventually(
        "the watch has seen every event",
        lambda: (tmp_path / "seen").read_text().count("\n") >= len(histories[0].events),
    )
    watch.communicate(timeout=GENEROUS_S)
    operations = [linearizability.operation(record) for record in lines(tmp_path / "operations")]
    seen = [
        (record["member"], linearizability.event(record)) for record in lines(tmp_path / "seen")
    ]
    assert linearizability.problems(operations, histories, seen) == []
    assert {event for _, event in seen} == set(histories[0].events)
    assert collected["problems"] == []
    histories = [
        linearizability.MemberHistory(
            histories[0].name, histories[0].floor, histories[0].end, histories[0].events[:-1]
        )
    ]
    assert any("LOST" in line for line in linearizability.problems(operations, histories, seen))
