"""Test the execution module that offers ``manifest``, ``register`` and ``check_ssh``."""

from __future__ import annotations

import inspect
from typing import Any

import mock
import pytest
import yaml
from salt.exceptions import CommandExecutionError

from metalk8s_expand.cluster.config import settings
from metalk8s_expand.cluster.context import ClusterContext
from metalk8s_expand.commands import preflight as preflight_commands
from metalk8s_expand.commands.boundary import OMITTED
from metalk8s_expand.commands.context import CommandContext
from tests import extension
from tests.fakes.cluster import FakeCluster
from tests.fakes.kube import FakeKube
from tests.fakes.runner import PILLAR, RunnerCalls, assert_serializable, node

FUNCTIONS = ("manifest", "register", "check_ssh")


@pytest.fixture
def kube() -> FakeKube:
    return FakeKube()


@pytest.fixture
def module(kube: FakeKube, monkeypatch: pytest.MonkeyPatch, tmp_path) -> Any:
    monkeypatch.setattr(CommandContext, "settings", lambda _: settings.parse(PILLAR))
    monkeypatch.setattr(ClusterContext, "from_opts", lambda opts: FakeCluster(opts, kube))
    plugin = extension.load("modules", "metalk8s_expand")
    plugin.__opts__ = {"__role": "master", "__cli": "salt-run", "id": "lab_master"}
    plugin.__opts__["cachedir"] = str(tmp_path)
    plugin.__context__ = {}
    return plugin


def test_manifest_is_the_runners_manifest_as_a_mapping(module: Any) -> None:
    manifest = module.manifest("w-1")

    assert manifest == yaml.safe_load(RunnerCalls(module._context()).manifest("w-1"))
    assert_serializable(manifest)


def test_arguments_declare_a_node_and_job_metadata_is_ignored(module: Any) -> None:
    manifest = module.manifest("w-9", profile="worker", address="192.0.2.19", __pub_jid="1")

    assert manifest["metadata"]["name"] == "w-9"


def test_register_creates_the_node_once(module: Any, kube: FakeKube) -> None:
    assert module.register("w-1", dry_run=True)["changes"]
    assert module.register("w-1", test=True)["changes"]
    assert kube.node("w-1") is None

    assert module.register("w-1")["changes"]
    assert module.register("w-1") == {"node": "w-1", "changes": []}


def test_unreachable_host_sets_the_exit_code_without_raising(module: Any) -> None:
    result = {"reached": {}, "unreachable": {"w-1": {}}, "retcode": 4}

    with mock.patch.object(preflight_commands, "check_ssh", return_value=result) as check_ssh:
        assert module.check_ssh("w-*", profiles="worker") == result

    ctx, *selection = check_ssh.call_args.args
    assert selection == ["w-*", "worker"]
    assert not ctx.renders_text
    assert module.__context__["retcode"] == 4


@pytest.mark.parametrize("function", FUNCTIONS)
def test_invalid_argument_is_an_execution_error(module: Any, function: str) -> None:
    with pytest.raises(CommandExecutionError, match="arguments are invalid"):
        getattr(module, function)(12)


def test_conflict_is_an_execution_error(module: Any, kube: FakeKube) -> None:
    bootstrap = node("w-1")
    bootstrap["metadata"]["labels"]["node-role.kubernetes.io/bootstrap"] = ""
    kube.create_node(bootstrap)

    with pytest.raises(CommandExecutionError, match="bootstrap node"):
        module.register("w-1")


@pytest.mark.parametrize("function", FUNCTIONS)
def test_call_on_a_minion_points_to_the_master(module: Any, function: str) -> None:
    module.__opts__["__role"] = "minion"

    assert module.__virtual__() == "metalk8s_expand"
    with pytest.raises(CommandExecutionError, match="only works on the Salt master"):
        getattr(module, function)("w-1")


@pytest.mark.parametrize("function", FUNCTIONS)
def test_arguments_match_the_runners(module: Any, function: str) -> None:
    runner = RunnerCalls(module._context())._plugin

    expected = inspect.signature(getattr(runner, function))
    assert str(inspect.signature(getattr(module, function))) == str(expected).replace(
        "=None", f"={OMITTED!r}"
    )
