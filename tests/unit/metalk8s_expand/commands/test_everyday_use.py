"""Test the runner with realistic pillar files, and check what it reports as a success."""

from __future__ import annotations

import errno
import json
import os
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import mock
import pytest
import salt.config

from metalk8s_expand.commands.status import DEPLOY_NODE_SLS_PATH
from metalk8s_expand.operations.expansion.planning import host_conflicts, node_diagnosis
from metalk8s_expand.operations.preflight import hosts as preflight_hosts
from metalk8s_expand.operations.preflight.checks.context import ClusterFacts
from metalk8s_expand.operations.registration.ownership_record import KEY, NAMESPACE
from metalk8s_expand.platform.errors import SettingsError
from metalk8s_expand.platform.remote import host_facts
from metalk8s_expand.platform.salt import cache, running_jobs
from metalk8s_expand.platform.ssh.client import SshClient
from tests.fakes.clock import FakeClock
from tests.fakes.cluster import FakeCluster
from tests.fakes.kube import FakeKube
from tests.fakes.nodes import infra
from tests.fakes.runner import PILLAR, RunnerCalls, drifted, node
from tests.fakes.scripts import build_script_result
from tests.timing import assert_scales_linearly
from tests.unit.metalk8s_expand.operations.preflight.checks import hosts

pytestmark = pytest.mark.heavy

Make = Callable[..., RunnerCalls]
TEXT = """\
metalk8s_expand:
  defaults: {version: '2.0'}
  nodes:
    w-1:
      profile: worker
      address: 192.0.2.3
"""
EMPTY = "metalk8s_expand:\n  nodes:\n"
OTHER = TEXT.replace("w-1", "w-2").replace("2.3", "2.4")
PASTED = OTHER.partition("nodes:\n")[2]


@pytest.fixture
def make(tmp_path: Path, clock: FakeClock) -> Iterator[Make]:
    """Yield a factory for a runner with the given Nodes and master options."""
    files = {
        "pillar/top.sls": {"base": {"lab_master": ["a"]}},
        "pillar/a.sls": {"metalk8s_expand": PILLAR},
        f"tree/{DEPLOY_NODE_SLS_PATH}": {},
    }
    for name, content in files.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(json.dumps(content))
    opts = {
        **salt.config.master_config(None),
        "id": "lab_master",
        "cachedir": f"{tmp_path}/cache",
        "extension_modules": f"{tmp_path}/ext",
        "file_roots": {"metalk8s-2.0": [f"{tmp_path}/tree"]},
        "pillar_roots": {"base": [f"{tmp_path}/pillar"]},
    }

    def made(*nodes: dict[str, Any], **more: Any) -> RunnerCalls:
        cluster = FakeCluster({**opts, **more}, FakeKube(*nodes))
        cluster.kube.coredns = {
            "metadata": {"name": "coredns"},
            "spec": {"replicas": 2},
            "status": {"availableReplicas": 2},
        }
        return RunnerCalls.on(cluster.opts, clock, lambda opts: cluster)

    with (
        mock.patch.object(running_jobs, "list_runners", return_value=[]),
        mock.patch.object(host_conflicts, "find_missing_files", return_value={"w-1": []}),
        mock.patch.object(node_diagnosis, "find_missing_files", return_value={"w-1": []}),
    ):
        yield made


def manifest(make: Make, place: Path, texts: list[str], indent: str = "  ") -> str:
    """Return the manifest of w-1 from a pillar of these files."""
    call, names = make(), "abc"[: len(texts)]
    (place / "pillar/top.sls").write_text(f"base:\n{indent}lab_master: {list(names)}\n")
    for name, text in zip(names, texts, strict=True):
        (place / f"pillar/{name}.sls").write_text(text, encoding="utf-8")
    return str(call.manifest("w-1"))


@pytest.mark.parametrize(
    ("texts", "cause"),
    [
        ([TEXT, EMPTY], r"b\.sls: metalk8s_expand:nodes has nothing below it.*a\.sls"),
        ([TEXT, "metalk8s_expand:\n", OTHER], r"b\.sls: metalk8s_expand has nothing.*a\.sls"),
        ([TEXT, EMPTY, EMPTY], r"(?s)b\.sls: \S+ has nothing.*c\.sls: \S+ has nothing"),
        ([TEXT, TEXT.replace("2.3", "2.9")], "two pillar files.*differ in address"),
        ([TEXT, TEXT.replace("worker", "control-plane")], "two pillar files.*differ in profile"),
        (
            [TEXT.replace("profile: worker", ""), TEXT, TEXT.replace("worker", "infra")],
            r"two pillar files, \S+b\.sls and \S+c\.sls.*differ in profile",
        ),
        ([TEXT.replace("  nodes", "nodes")], r"a\.sls: nodes stands beside"),
        ([OTHER, TEXT.replace("  nodes", "nodes")], r"b\.sls: nodes stands beside"),
        ([TEXT.replace(": 192", ":\u00a0192")], r"a\.sls, line 6: a space is a Unicode"),
        ([TEXT + PASTED.replace("  ", "\u00a0\u00a0")], r"a\.sls, line 7: a space is a Unicode"),
        ([TEXT + PASTED.replace("  ", "\u2003")], r"a\.sls, line 7: a space is a Unicode"),
        ([TEXT.replace(": 192", ":\u2009192")], r"a\.sls, line 6: a space is a Unicode"),
    ],
    ids=[
        "empty nodes",
        "empty between",
        "empty twice",
        "address",
        "profile",
        "three files",
        "not indented",
        "not indented beside others",
        "odd blank",
        "pasted entry",
        "em space",
        "thin space",
    ],
)
def test_no_declared_value_is_lost_silently(
    make: Make, tmp_path: Path, texts: list[str], cause: str
) -> None:
    with pytest.raises(SettingsError, match=cause):
        manifest(make, tmp_path, texts)


def test_empty_key_that_drops_nothing_counts_as_absent(make: Make, tmp_path: Path) -> None:
    own = "roles: [node]\n      taints: [{key: site, value: , effect: }]"
    texts = [EMPTY, TEXT.replace("profile: worker", own), OTHER]
    assert "NoSchedule" in manifest(make, tmp_path, texts)


def test_entry_without_address_overrides_values(make: Make, tmp_path: Path) -> None:
    texts = [TEXT, f"{EMPTY}    w-1:\n      profile: infra\n"]
    assert "node-role.kubernetes.io/infra" in manifest(make, tmp_path, texts)


def test_error_of_top_file_names_file_and_line(make: Make, tmp_path: Path) -> None:
    with pytest.raises(SettingsError, match=r"top\.sls, line 2: .* tab"):
        manifest(make, tmp_path, [TEXT], indent="\t")


def test_account_host_and_wrapped_key_are_accepted(make: Make, tmp_path: Path) -> None:
    start = "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIA"
    ssh = f"      ssh:\n        user: jane.doe\n        host: w_1\n        host_key: {start}\n"
    assert "jane.doe" in manifest(make, tmp_path, [f"{TEXT}{ssh}          {'A' * 42}\n"])
    with pytest.raises(SettingsError, match="is a part of an SSH public key"):
        manifest(make, tmp_path, [TEXT + ssh])


@pytest.mark.parametrize(
    ("build", "kind"), [(node, "DiskPressure"), (drifted, "NetworkUnavailable")]
)
def test_unschedulable_ready_node_is_a_failure(make: Make, build: Any, kind: str) -> None:
    item = build("w-1")
    condition = {"type": kind, "status": "True", "message": "the cause"}
    item["status"]["conditions"] = [*item["status"]["conditions"], condition]
    call = make(item, node("w-2"), infra("other"))
    problem = f"Node w-1 has {kind} and takes no Pods: the cause"

    report = call.expand("w-1,w-2")

    [failed] = report["nodes"]
    assert (report["retcode"], problem in failed["error"]["text"]) == (8, True)
    assert "deploy" not in [step["name"] for step in failed["steps"]]
    assert any(each.startswith(problem) for each in call.health("w-1")["error"]["problems"])


@pytest.mark.usefixtures("child_processes")
def test_master_keeps_the_configured_number_of_reports(make: Make) -> None:
    runs = []
    for _ in range(3):
        call = make(node("w-1"), metalk8s_expand={"keep_reports": 2})
        runs.append(call.expand("w-1")["id"])
        call.clock.sleep(2)
    assert sorted(call.status()["runs"]) == runs[1:]


def test_corrupt_record_blocks_only_its_node(make: Make) -> None:
    call = make(drifted("w-1"), drifted("w-2"), node("i-1"))
    record = {"metadata": {"name": "w-1"}, "data": {KEY: "{oops"}}
    call.cluster.kube.put(f"/api/v1/namespaces/{NAMESPACE}/configmaps", record)
    report = call.expand()
    assert [item["name"] for item in report["nodes"] if item["ok"]] == ["w-2"]
    assert not report["ok"]
    assert "delete configmap w-1" in str(report)
    with pytest.raises(SettingsError, match="delete configmap w-1"):
        call.declare("w-1")
    described = call.declare()
    assert "delete configmap w-1" in described["undescribed"]["w-1"]
    assert "w-2" in described["declaration"]["metalk8s_expand"]["nodes"]


@pytest.mark.parametrize("cause", ["NoExecute", "DiskPressure"])
def test_client_of_probe_avoids_node_that_refuses_it(make: Make, cause: str) -> None:
    odd = infra("a-odd")
    if cause == "NoExecute":
        odd["spec"] = {"taints": [{"key": "site", "effect": cause}]}
    else:
        conditions = [*odd["status"]["conditions"], {"type": cause, "status": "True"}]
        odd["status"] = {**odd["status"], "conditions": conditions}
    call = make(odd, infra("other"), node("w-1"))
    with mock.patch.object(call.cluster.kube, "create", wraps=call.cluster.kube.create) as create:
        call.expand("w-1", probe=True)
    specs = [each.args[1].get("spec", {}) for each in create.call_args_list]
    assert [spec["nodeName"] for spec in specs if "nodeName" in spec] == ["other", "w-1"]


def test_command_for_unhealthy_node_declared_by_arguments_has_them(
    make: Make, tmp_path: Path
) -> None:
    item = node("w-1")
    item["status"]["conditions"] = [{"type": "Ready", "status": "False"}]
    call = make(item, infra("other"))
    (tmp_path / "pillar/a.sls").write_text(OTHER)
    hint = call.add_node("w-1", **PILLAR["nodes"]["w-1"])["nodes"][0]["error"]["hint"]
    assert hint.endswith("add_node w-1 profile=worker address=192.0.2.3 redeploy=True")


def test_refusal_of_undeclared_name_says_how_to_declare_it(make: Make) -> None:
    with pytest.raises(SettingsError, match="add_node w-9 profile=PROFILE address=ADDRESS"):
        make().expand("w-9")


def test_plan_lists_the_nodes_once(make: Make) -> None:
    call = make(drifted("w-1"), infra("other"))
    with mock.patch.object(
        call.cluster.kube, "list_all", wraps=call.cluster.kube.list_all
    ) as listed:
        call.plan("w-1,w-2")
    assert sum(each.args[0].endswith("nodes") for each in listed.call_args_list) == 1


def test_misspelt_option_asks_for_no_values_of_a_declared_node(make: Make) -> None:
    with pytest.raises(SettingsError, match="did you mean preflight") as error:
        make().plan("w-1", prefligth=True)
    assert "is missing" not in str(error.value)


def test_long_line_of_hyphens_does_not_delay_logs(make: Make) -> None:
    call = make()

    def read_logs(length: int) -> None:
        part = {"part": "minion", "source": "log", "lines": ["-" * length], "problem": ""}
        call.minions.answers["w-1"] = [part]
        assert "-----" in str(call.logs("w-1", 5)["parts"])

    assert_scales_linearly(read_logs, 200_000)


def test_report_that_is_not_stored_leaves_no_part_on_the_disk(make: Make) -> None:
    call = make(node("w-1"))
    with mock.patch.object(os, "replace", side_effect=OSError(errno.ENOSPC, "No space left")):
        assert "No space left" in call.expand("w-1")["notes"][-1]
    # The empty file keeps an earlier report from counting as the latest.
    assert [path.read_text() for path in cache.ensure_directory(call.opts).iterdir()] == [""]


@pytest.mark.parametrize(
    "grains",
    [
        "grains | json | load_json",
        "grains | yaml",
        "grains | tojson",
        "grains | dictsort | string",
        "grains.copy()",
        "dict(grains.items())",
        "dict(grains)",
        "grains.keys() | list",
        "grains | string",
        "['kernel'] if grains | length > 1 else []",
        "['kernel'] if 'Linux' in grains.values() else []",
    ],
)
def test_pillar_file_may_use_all_grains_at_once(make: Make, tmp_path: Path, grains: str) -> None:
    label = f"      labels:\n        known: is-{{{{ 'kernel' in ({grains}) }}}}\n"
    assert "known: is-True" in manifest(make, tmp_path, [TEXT + label])


def test_grains_are_gathered_only_for_a_file_that_uses_them(make: Make, tmp_path: Path) -> None:
    with mock.patch.object(salt.config, "mminion_config") as gather:
        manifest(make, tmp_path, [TEXT])
    gather.assert_not_called()


def preflight(make: Make, place: Path, changes: dict[str, Any]) -> dict[str, Any]:
    """Return the preflight of a good w-1, and of a control-plane host w-2 with changed facts."""
    call = make()
    nodes = {**PILLAR["nodes"], "w-2": {"profile": "control-plane", "address": "192.0.2.4"}}
    (place / "pillar/a.sls").write_text(json.dumps({"metalk8s_expand": {**PILLAR, "nodes": nodes}}))

    def answer(target: Any, *more: Any) -> Any:
        own = {"hostname": target.name, "addresses": [target.host], "time": call.clock.now()}
        facts = hosts.other(11, own) if target.name == "w-1" else hosts.other(12, own | changes)
        return build_script_result(target.name, host_facts, facts)

    with (
        mock.patch.object(SshClient, "run_script", side_effect=answer),
        mock.patch.object(
            preflight_hosts, "collect_cluster_facts", return_value=ClusterFacts(version="2.0")
        ),
    ):
        result: dict[str, Any] = call.preflight("w-1,w-2")
    return result


def test_only_the_host_that_would_not_work_fails_the_preflight(make: Make, tmp_path: Path) -> None:
    options = [["/etc/salt/minion.d/vm copy.conf", "id", "template"]]

    result = preflight(make, tmp_path, {"minion_options": options, "swap": True})

    assert (result["retcode"], result["hosts"]) == (3, {"w-1": "passed", "w-2": "failed"})
    errors = {each["check"]: each for each in result["findings"] if each["severity"] == "error"}
    assert errors.keys() == {"minion-options", "swap"}
    assert errors["minion-options"]["remedy"].endswith("rm '/etc/salt/minion.d/vm copy.conf'")
    assert "swapoff" in errors["swap"]["remedy"]
