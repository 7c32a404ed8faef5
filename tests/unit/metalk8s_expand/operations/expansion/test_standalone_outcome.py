"""An expansion of a standalone cluster changes only what its plan lists."""

import copy
from contextlib import ExitStack

import mock
import pytest
from hypothesis import Phase, given, settings
from hypothesis import strategies as st

from metalk8s_expand.cluster.config.settings import parse
from metalk8s_expand.cluster.nodes.manifest import STALE_PROXY_LABEL
from metalk8s_expand.commands.context import CommandContext
from metalk8s_expand.deployments import detection
from metalk8s_expand.operations.preflight import hosts
from metalk8s_expand.operations.preflight.findings import PreflightResult
from metalk8s_expand.platform.salt import minions
from tests.fakes.clock import FakeClock
from tests.fakes.expansion import FakeSite
from tests.fakes.orchestrations import FAILURE
from tests.fakes.runner import load_runner

pytestmark = pytest.mark.heavy

NODES = {
    "infra-1": {"profile": "infra", "address": "192.0.2.2"},
    "w-1": {"profile": "worker", "address": "192.0.2.3"},
}
FAULTS = ("labeled", "down", "cordoned", "deleted", "relabeled")


def create_site(root, patches, pillar):
    site = FakeSite(root, FakeClock(), patches, pillar)
    # Only the standalone deployment has this file.
    (root / "tree" / f"{detection.RENEWAL.replace('.', '/')}.sls").touch()
    client = site.cluster.salt
    client.every = lambda name: client.asked[-1][1] != "state.sls" or {"state": {"result": True}}
    for owner, name, replacement in (
        (CommandContext, "settings", lambda ctx: parse(pillar)),
        (hosts, "run_host_preflight", lambda *arguments: PreflightResult({})),
        (minions, "Minions", lambda opts: client),
    ):
        patches.enter_context(mock.patch.object(owner, name, replacement))
    assert not detection.is_metalk8s(site.cluster, "2.0")
    return site


def inject(nodes, pillar, name, fault):
    if fault == "relabeled":
        pillar["nodes"][name]["labels"] = {"rack": "a"}
    elif name not in nodes:
        return
    elif fault == "labeled":
        nodes[name]["metadata"]["labels"][STALE_PROXY_LABEL] = "true"
    elif fault == "down":
        nodes[name].setdefault("status", {})["conditions"] = []
    elif fault == "deleted":
        del nodes[name]
    else:
        nodes[name]["spec"]["unschedulable"] = True


@settings(max_examples=settings.default.max_examples // 8, phases=[Phase.generate])
@given(
    failed=st.sampled_from([None, *NODES]),
    faults=st.lists(st.tuples(st.sampled_from([*NODES]), st.sampled_from(FAULTS)), max_size=4),
    selected=st.sampled_from(["*", *NODES]),
)
def test_run_changes_only_what_its_plan_lists(tmp_path_factory, failed, faults, selected):
    with ExitStack() as patches:
        pillar = {"defaults": {"version": "2.0"}, "nodes": copy.deepcopy(NODES)}
        site = create_site(tmp_path_factory.mktemp("site"), patches, pillar)
        runner = load_runner(site.runner.opts, lambda: site.runner.ctx)
        site.jobs.returns[failed] = FAILURE
        assert runner.expand()["retcode"] == (8 if failed else 0)
        for fault in faults:
            inject(site.kube.nodes_by_name, pillar, *fault)
        asked = site.cluster.salt.asked
        for log in (site.jobs.returns, site.jobs.pillars, site.kube.writes, asked):
            log.clear()
        before = copy.deepcopy(site.kube.nodes_by_name)

        plan = runner.plan(selected)
        report = runner.expand(selected)

    changing = {name for wave in plan["waves"] for name in wave["nodes"]}
    after = site.kube.nodes_by_name
    changed = {name for name in {*before, *after} if before.get(name) != after.get(name)}
    updated = {name for names, function, _ in asked if function == "state.sls" for name in names}
    assert changed | updated <= changing.union(plan["api_proxies"])
    assert {name for _, name in site.jobs.pillars} <= changing
    if report.get("unchanged") or not (changing or plan["pending_work"]):
        # Every run writes its journal.
        assert (set(site.kube.writes) - {"record"}, updated) == (set(), set())
