"""Tests of the script on a real host: this machine, through a real sshd, in inspect mode only."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import mock
import pytest

from metalk8s_expand.cluster.config.settings import Settings
from metalk8s_expand.cluster.context import ClusterContext
from metalk8s_expand.cluster.nodes.spec import NodeSpec
from metalk8s_expand.operations.removal import host_reset
from metalk8s_expand.platform.errors import (
    ConflictError,
    DeployError,
    ExpandError,
    UnreachableError,
)
from metalk8s_expand.platform.ssh import client
from metalk8s_expand.platform.ssh.process import ProcessResult
from tests.ports import free_port
from tests.process.metalk8s_expand.conftest import Sshd

NODE = NodeSpec("w-1", "2", ("node",), ())
SETTINGS = Settings(pod_cidr="10.233.0.0/16")


@pytest.fixture
def cluster(tmp_path: Path) -> ClusterContext:
    return ClusterContext(
        {"id": "lab_master", "cachedir": str(tmp_path), "pki_dir": str(tmp_path)}, None
    )  # type: ignore[arg-type]


def test_inventory_over_ssh(cluster: ClusterContext, sshd: Sshd) -> None:
    with mock.patch.object(host_reset, "build_target", lambda *_: sshd.target()):
        host = host_reset.inspect_host(cluster, SETTINGS, NODE)
        response = host_reset.run_action(cluster, SETTINGS, NODE, host_reset.INSPECT)
    assert host.report is not None, host.failure
    assert host.report.has_ca_key is False
    assert set(response) == set(host_reset.InspectionResponse.__annotations__)


def test_closed_port_shows_that_a_machine_is_running(cluster: ClusterContext, sshd: Sshd) -> None:
    with mock.patch.object(host_reset, "build_target", lambda *_: sshd.target(port=free_port())):
        host = host_reset.inspect_host(cluster, SETTINGS, NODE)
        assert (host.report, host.responds) == (None, True)
        assert host.failure


def test_unresolvable_host_may_be_off(cluster: ClusterContext, sshd: Sshd) -> None:
    with mock.patch.object(
        host_reset, "build_target", lambda *_: sshd.target(host="does-not-exist.invalid")
    ):
        assert not host_reset.inspect_host(cluster, SETTINGS, NODE).responds


def test_host_without_address_is_not_inspected(cluster: ClusterContext) -> None:
    host = host_reset.inspect_host(cluster, SETTINGS, None)
    assert (host.report, host.responds) == (None, False)
    assert "has its address" in host.failure


def test_script_without_output_reports_its_stderr(cluster: ClusterContext, sshd: Sshd) -> None:
    with (
        mock.patch.object(host_reset, "build_target", lambda *_: sshd.target()),
        mock.patch.object(
            client,
            "run",
            lambda *_, **__: ProcessResult(1, "", "sudo: a password is required", 0.1),
        ),
        pytest.raises(UnreachableError, match="a password is required"),
    ):
        host_reset.run_action(cluster, SETTINGS, NODE, host_reset.RESET, 7)


@pytest.mark.parametrize(
    ("fields", "error_class", "code", "cause"),
    [
        ({"refused": "this host is w-2"}, ConflictError, "host-rejected-request", "host is w-2"),
        ({"failed": ["/var/lib/etcd: busy"]}, DeployError, "host-reset-failed", "etcd: busy"),
    ],
)
def test_rejection_or_failure_on_the_host_is_an_error(
    cluster: ClusterContext,
    fields: dict[str, Any],
    error_class: type[ExpandError],
    code: str,
    cause: str,
) -> None:
    response = {"changes": [], "left": [], "failed": [], "refused": "", **fields}
    with (
        mock.patch.object(host_reset, "run_action", return_value=response),
        pytest.raises(error_class, match=cause) as raised,
    ):
        host_reset.apply_action(cluster, SETTINGS, NODE, host_reset.RESET, 7)
    assert raised.value.code == code
