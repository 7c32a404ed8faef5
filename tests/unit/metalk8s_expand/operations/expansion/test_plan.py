"""A plan holds needed steps with reasons, and refusals; its digest changes with the cluster."""

from __future__ import annotations

import copy
import json
from typing import Any

import pytest

from metalk8s_expand.cluster.config import settings
from metalk8s_expand.cluster.config.settings import Settings
from metalk8s_expand.cluster.nodes import manifest
from metalk8s_expand.cluster.nodes.roles import PROFILES
from metalk8s_expand.cluster.nodes.spec import NodeSpec, SshSpec
from metalk8s_expand.operations.expansion.planning.builder import build_plan
from metalk8s_expand.operations.expansion.planning.plan import ExpansionPreview, NodePlan, Plan
from metalk8s_expand.operations.expansion.planning.render import render_plan
from metalk8s_expand.operations.expansion.planning.repair_rules import NodeDiagnosis
from metalk8s_expand.operations.preflight.findings import PreflightResult
from metalk8s_expand.platform.console.text import render_text
from metalk8s_expand.platform.messages import build_command, serialize_texts, to_notice

ALL = ["check_ssh", "preflight", "register", "deploy", "verify", "uncordon"]
DEPLOYED_AGAIN = ["check_ssh", "preflight", "deploy", "verify"]


def node(name: str, profile: str, **changes: Any) -> NodeSpec:
    chosen = PROFILES[profile]
    fields = {
        "version": "1",
        "roles": chosen.roles,
        "taints": chosen.taints,
        "ssh": SshSpec("192.0.2.1"),
        "address": "192.0.2.1",
        **changes,
    }
    return NodeSpec(name=name, profile=profile, **fields)


def ready(
    wanted: NodeSpec, status: str = "True", body: Any = manifest.build_manifest
) -> dict[str, Any]:
    conditions = [{"type": "Ready", "status": status, "reason": "KubeletNotReady"}]
    return {
        **body(wanted),
        "status": {"conditions": conditions, "nodeInfo": {"kubeletVersion": "v1.34.4"}},
    }


DECLARED = {
    n.name: n
    for n in (
        node("w-2", "worker"),
        node("cp-2", "control-plane"),
        node("cp-1", "control-plane"),
        node("w-1", "infra"),
    )
}
W = DECLARED["w-1"]


def declared(nodes: dict[str, NodeSpec] = DECLARED, **more: Any) -> Settings:
    return Settings(nodes=nodes, **more)


HEALTHY, ILL = (
    NodeDiagnosis(),
    NodeDiagnosis((to_notice("Pod kube-system/etcd-w-1 does not exist"),)),
)


def build_node_plan(wanted: NodeSpec, found: Any, diagnosis: NodeDiagnosis = HEALTHY) -> NodePlan:
    observed = {wanted.name: found} if found else {}
    plan = build_plan(declared({wanted.name: wanted}), observed, None, {wanted.name: diagnosis})
    return next(iter(plan.nodes), NodePlan(wanted))


def steps(found: Any, condition: NodeDiagnosis | None = None) -> list[str]:
    return [step.name for step in build_node_plan(W, found, condition or HEALTHY).steps]


def test_health_precedes_every_change_of_the_control_plane() -> None:
    wanted = DECLARED["cp-1"]
    cases = [(None, HEALTHY), (ready(wanted), NodeDiagnosis(reconnect_reason="no key"))]

    for found, diagnosis in cases:
        joining = [
            each.name for each in build_node_plan(wanted, found, diagnosis).steps if each.step.run
        ]
        assert joining[0] == "health"
    assert build_node_plan(wanted, ready(wanted), ILL).only_waits


@pytest.mark.parametrize(
    ("found", "condition", "wanted"),
    [
        pytest.param(None, None, ALL, id="absent"),
        pytest.param(
            manifest.build_new_node_object(W),
            None,
            ["check_ssh", "preflight", "deploy", "verify", "uncordon"],
            id="registered by us",
        ),
        pytest.param(
            manifest.build_manifest(W),
            None,
            ["check_ssh", "preflight", "deploy", "verify"],
            id="registered by hand",
        ),
        pytest.param(ready(W), HEALTHY, [], id="done"),
        pytest.param(ready(W), ILL, ["verify"], id="deployed, ill"),
        pytest.param(ready(W, "False"), HEALTHY, ["verify"], id="not ready"),
        pytest.param(
            ready(W), NodeDiagnosis(deploy_reason="blank"), DEPLOYED_AGAIN, id="host is blank"
        ),
        pytest.param(
            ready(W, body=manifest.build_new_node_object),
            HEALTHY,
            ["verify", "uncordon"],
            id="left cordoned",
        ),
        pytest.param(
            ready(W),
            NodeDiagnosis(reconnect_reason="no key"),
            ["reconnect", "verify"],
            id="minion lost",
        ),
        pytest.param(ready(W), NodeDiagnosis(redeploy=True), DEPLOYED_AGAIN, id="redeploy"),
        pytest.param(
            ready(W),
            NodeDiagnosis(reconnect_reason="no key", redeploy=True),
            ["check_ssh", "preflight", "reconnect", "deploy", "verify"],
            id="redeploy, minion lost",
        ),
        pytest.param(
            ready(node("w-1", "infra", ssh=SshSpec("192.0.2.9"))),
            HEALTHY,
            ["register", "verify"],
            id="drift",
        ),
    ],
)
def test_plan_has_needed_steps_only(
    found: Any, condition: NodeDiagnosis | None, wanted: list[str]
) -> None:
    assert steps(found, condition) == wanted


def shown(plan: Plan, width: int = 200) -> str:
    """Return the text of a plan, by default in a terminal so wide that no line wraps."""
    preview = ExpansionPreview(plan, plan.as_dict(), None, (), PreflightResult(), False)
    return render_text(render_plan(preview, build_command("expand", plan=plan.digest)), width)


def test_problems_of_a_node_are_shown_and_do_not_change_the_digest() -> None:
    observed = {"w-1": ready(W)}
    first = build_plan(declared(), observed, ["w-1"], {"w-1": ILL})
    other = NodeDiagnosis(
        (to_notice("the API server at 192.0.2.1:6443 does not answer: timed out"),)
    )
    second = build_plan(declared(), observed, ["w-1"], {"w-1": other})
    assert first.workers[0].diagnosis.problems == ILL.problems
    assert f"problem: {ILL.problems[0]}" in shown(first)
    assert first.digest == second.digest
    assert second.differences(first.as_dict()) == []


@pytest.mark.parametrize(
    ("addresses", "status", "refused"),
    [
        (["192.0.2.7"], "True", True),
        (["192.0.2.7", "fd00::7"], "True", True),
        (["192.0.2.7"], "Unknown", False),
        (["fd00::1", "192.0.2.1"], "True", False),
        ([], "True", False),
    ],
)
def test_name_of_node_that_lives_elsewhere_is_refused(
    addresses: list[str], status: str, refused: bool
) -> None:
    """A host that is dead may have got another address; one that lives is another host."""
    observed = ready(W, status)
    observed["status"]["addresses"] = [
        {"type": "Hostname", "address": "w-1"},
        *({"type": "InternalIP", "address": address} for address in addresses),
    ]
    node_plan = build_node_plan(W, observed, HEALTHY)
    assert bool(node_plan.blocker) is refused
    if node_plan.blocker:
        assert "Ready at 192.0.2.7" in node_plan.blocker.text
        assert "declared at 192.0.2.1" in node_plan.blocker.text


def test_role_change_of_registered_node_is_planned() -> None:
    assert build_node_plan(W, manifest.build_manifest(node("w-1", "worker"))).has_step("register")


def test_bootstrap_node_is_refused() -> None:
    observed = manifest.build_manifest(W)
    observed["metadata"]["labels"]["node-role.kubernetes.io/bootstrap"] = ""
    plan = build_plan(declared(), {"w-1": observed})
    assert [p.node.name for p in plan.rejected] == ["w-1"]


def test_digest_is_stable_and_changes_with_cluster() -> None:
    observed: dict[str, Any] = {"w-1": manifest.build_new_node_object(W)}
    first = build_plan(declared(), observed).digest
    assert build_plan(declared(dict(DECLARED)), copy.deepcopy(observed)).digest == first
    observed["w-1"]["metadata"]["labels"]["node-role.kubernetes.io/etcd"] = ""
    assert build_plan(declared(), observed).digest != first
    assert (
        build_plan(declared(dict(reversed(DECLARED.items()))), {}).digest
        != build_plan(declared(), {}).digest
    )


@pytest.mark.parametrize(
    "moved",
    [
        declared(max_parallel=3),
        declared(skip=("disk",)),
        declared(node_skip={"w-1": ("swap",)}),
        declared({**DECLARED, "w-1": node("w-1", "infra", address="192.0.2.7")}),
        declared(
            {
                **DECLARED,
                "w-1": node("w-1", "infra", ssh=SshSpec("192.0.2.1", host_key="ssh-ed25519 A")),
            }
        ),
        declared({**DECLARED, "w-1": node("w-1", "infra", labels={"a": "b"})}),
    ],
)
def test_digest_changes_with_declaration(moved: Settings) -> None:
    before = build_plan(declared(), {})
    now = build_plan(moved, {})
    assert now.digest != before.digest
    assert now.differences(before.as_dict())


def test_differences_of_plans_name_each_changed_node() -> None:
    before = json.loads(json.dumps(build_plan(declared(), {}, ["w-1", "w-2"]).as_dict()))
    now = build_plan(
        declared(),
        {"w-1": manifest.build_new_node_object(W), "w-2": ready(DECLARED["w-2"])},
        ["w-1", "w-2", "cp-1"],
        {"w-2": HEALTHY},
    )
    assert sorted(serialize_texts(now.differences(before))) == [
        "node cp-1: its addition or repair was not in the plan",
        "node w-1: the update of its Node changed; the step register is no longer in the plan",
        "node w-2: its addition or repair is no longer in the plan",
    ]
    assert now.differences(now.as_dict()) == []


@pytest.mark.heavy
def test_text_of_plan_for_5000_nodes_fits_on_one_screen() -> None:
    nodes = {
        f"w-{number}": {"profile": "worker", "address": f"2001:db8::{number}"}
        for number in range(1, 5001)
    }
    plan = build_plan(settings.parse({"defaults": {"version": "2"}, "nodes": nodes}), {})
    lines = shown(plan, 80).splitlines()
    assert len(lines) <= 24
    assert "  workers, up to 10 at a time: w-[1-5000]" in lines


def test_text_of_plan_shows_unusual_port() -> None:
    entry = {"profile": "worker", "address": "192.0.2.5", "ssh": {"port": 18}}
    nodes = {
        "w-5": entry,
        "w-6": {"profile": "worker", "address": "192.0.2.6", "ssh": {"port": 22}},
    }
    plan = build_plan(settings.parse({"defaults": {"version": "2"}, "nodes": nodes}), {})
    text = shown(plan)
    assert "w-5   worker   192.0.2.5 port 18  + add" in text
    assert "w-6   worker   192.0.2.6          + add" in text


def test_text_of_plan_shows_old_and_new_values() -> None:
    old = node("w-1", "infra", ssh=SshSpec("192.0.2.9", port=2222))
    text = shown(build_plan(declared(), {"w-1": ready(old)}, ["w-1"], {"w-1": HEALTHY}))
    assert (
        "~ metadata.annotations[metalk8s.scality.com/ssh-host]: '192.0.2.9' -> '192.0.2.1'" in text
    )
    assert "- metadata.annotations[metalk8s.scality.com/ssh-port] = '2222'" in text


def test_plan_gives_a_report_each_difference_once_with_its_nodes() -> None:
    changes = build_plan(declared(), {}, ["cp-1", "cp-2"]).summarize_changes()
    label = "metadata.labels[node-role.kubernetes.io/master]"
    [entry] = [item for item in changes if item["path"] == label]
    assert entry == {"path": label, "found": None, "wanted": "", "nodes": ["cp-2", "cp-1"]}
