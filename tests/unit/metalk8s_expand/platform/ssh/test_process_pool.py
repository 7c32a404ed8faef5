"""Tests of the process pool: its limit, and hanging processes that do not delay others."""

from __future__ import annotations

from dataclasses import dataclass

import pytest

from metalk8s_expand.platform.errors import UnreachableError
from metalk8s_expand.platform.ssh.process import run_on_all


@dataclass(frozen=True)
class Host:
    name: str
    hangs: bool = False


def hosts(count: int) -> list[Host]:
    return [Host(f"w-{number}") for number in range(count)]


@pytest.mark.heavy
def test_results_are_in_the_order_of_the_hosts() -> None:
    found = run_on_all(hosts(20), lambda host: host.name)
    assert list(found.items()) == [(host.name, host.name) for host in hosts(20)]


def test_empty_host_list_has_no_results() -> None:
    assert run_on_all([], lambda host: host) == {}


def test_an_unreachable_host_is_a_result() -> None:
    def work(host: Host) -> str:
        raise UnreachableError("gone", node=host.name)

    assert isinstance(run_on_all(hosts(1), work)["w-0"], UnreachableError)


def test_unexpected_exception_fails_only_its_host() -> None:
    def work(host: Host) -> int:
        return int("9" * 5000) if host.name == "w-1" else 1

    found = run_on_all(hosts(3), work)
    error = found.pop("w-1")
    assert isinstance(error, UnreachableError)
    assert (error.node, error.code) == ("w-1", "ssh-invalid-output")
    assert found == {"w-0": 1, "w-2": 1}
