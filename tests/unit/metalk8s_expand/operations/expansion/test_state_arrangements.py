"""The plan's adjustments follow from what the states do, however an SLS arranges them."""

from __future__ import annotations

import pytest

from tests.results import read_deployment

pytestmark = pytest.mark.heavy

HEADER = """
{% set node = pillar.orchestrate.node_name %}
{% set address = salt.saltutil.runner("mine.get", tgt=node, fun="control_plane_ip")[node] %}
"""
KILL = "salt.function: [name: ps.pkill, tgt: boot, kwarg: {pattern: kube-controller-manager}]"
RESTART = "metalk8s_kubernetes.rollout_restart"
COREDNS = "name: coredns, namespace: kube-system"
ADD = 'metalk8s_etcd.member_present: [name: {{ node }}, peer_urls: ["https://{{ address }}:2380"]]'
CHECK = "metalk8s_etcd.check_etcd_health"
NESTED = "salt.runner: [name: state.orchestrate, mods: metalk8s.orchestrate.inner]"
# Rendering is slow, so each table is rendered as one SLS, with its keys as the state IDs.
KILLS = {
    "keyword": KILL,
    "positional": "salt.function: [name: ps.pkill, tgt: boot, arg: [kube-controller-manager]]",
    "wrapper": KILL.replace("salt.function", "metalk8s.saltutil_cmd"),
    "long form": KILL.replace("salt.function: [", "salt: [function, retry: {attempts: 2}, "),
    "ps.pkill": KILL.replace("name: ps.pkill", "require_in: [last]"),
    "nested": NESTED,
    "alias": NESTED.replace("state.orchestrate", "state.sls"),
}
RESTARTS = {
    "new syntax": f"module.run: [{RESTART}: [{COREDNS}, kind: Deployment]]",
    "old syntax": f"module.run: [name: {RESTART}, m_{COREDNS}]",
    "retried": f"metalk8s.module_run: [{RESTART}: [{COREDNS}], attempts: 3]",
    "on a minion": f"salt.function: [name: {RESTART}, tgt: boot, kwarg: {{{COREDNS}}}]",
}
UNRELATED = {
    "last": "cmd.run: [require: [keyword, Wait for CoreDNS], onchanges_any: [salt: ps.*]]",
    "Wait for CoreDNS": "test.nop: [use: [cmd: last]]",
    "ports": "salt.function: [name: metalk8s_checks.node, arg: [kube-controller-manager]]",
    "other process": KILL.replace("kube-controller-manager", "nginx"),
    "other Deployment": RESTARTS["new syntax"].replace("coredns", "dex"),
}
UNKNOWN = {
    "other signal": KILL.replace("{pattern", "{signal: 1, pattern"),
    "second module": f"{KILL}\n  cmd.run: [name: reboot]",
    "second name": KILL.replace("name: ps.pkill", "names: [ps.pkill, system.reboot]"),
    "second function": f"module.run: [{RESTART}: [{COREDNS}], system.reboot: []]",
    "other kind": RESTARTS["new syntax"].replace("Deployment", "DaemonSet"),
    "checked": KILL.replace("tgt: boot", "check_cmd: [./has-restarted]"),
    "lends": KILL.replace("tgt: boot", "use_in: [salt: borrows]"),
    "is used": KILL,
    "borrows": "salt.function: [name: test.ping, use: [salt: is used]]",
    "extended": KILL,
    "extend": "extended: {salt: [kwarg: {pattern: kubelet}]}",
}


def write_states(metalk8s, sls, states):
    body = "".join(f"{state_id}:\n  {state}\n" for state_id, state in states.items())
    metalk8s.master.write_sls(f"metalk8s.orchestrate.{sls}", HEADER + body)


def plan_node(metalk8s, name, states, inner=None):
    """Return the node's adjustments, and how many more warnings than usual the plan has."""
    metalk8s.declare(name)
    usual_warnings = metalk8s.plan()["warnings"]
    write_states(metalk8s, "deploy_node", states)
    write_states(metalk8s, "inner", inner or {})
    plan = metalk8s.plan()
    return read_deployment(plan, name)["adjustments"], len(plan["warnings"]) - len(usual_warnings)


def test_every_spelling_is_adjusted_without_a_warning(metalk8s):
    states = KILLS | RESTARTS | UNRELATED

    adjustments, warnings = plan_node(metalk8s, "infra-1", states, {"kill": KILL})

    assert adjustments == {
        "skipped": list(KILLS),
        "deferred": list(RESTARTS),
        "etcd_join": None,
        "skipped_uncordon": [],
    }
    assert warnings == 0


def test_states_that_do_something_else_run_with_a_warning(metalk8s):
    adjustments, warnings = plan_node(metalk8s, "infra-1", UNKNOWN)

    assert adjustments == {"skipped": [], "deferred": [], "etcd_join": None, "skipped_uncordon": []}
    assert warnings == 2


def apply_object(kind, name, namespace="kube-system"):
    metadata = f"{{name: {name}, namespace: {namespace}}}"
    data = "{script: 'uncordon, etcdctl, CoreDNS and kube-controller-manager'}"
    manifest = f"{{kind: {kind}, metadata: {metadata}, data: {data}}}"
    return f"metalk8s_kubernetes.object_present: [manifest: {manifest}]"


def patch_object(kind, name, patch):
    return f"metalk8s_kubernetes.object_updated: [kind: {kind}, name: {name}, patch: {patch}]"


def test_objects_of_other_components_cause_no_warning(metalk8s):
    states = {
        "Mention CoreDNS": apply_object("ConfigMap", "scripts"),
        "other kind": apply_object("ServiceMonitor", "kube-controller-manager"),
        "other namespace": apply_object("ConfigMap", "coredns-dashboard", "monitoring"),
        "module": "module.run: [metalk8s_kubernetes.update_object: [kind: Secret, name: coredns]]",
        "file": "metalk8s_kubernetes.object_present: [name: salt://a.j2, defaults: {b: coredns}]",
        "annotation": patch_object("Node", "a", "{metadata: {annotations: {next: uncordon}}}"),
        "cordon": "cmd.run: [name: ./set unschedulable=true]",
        "nested": NESTED,
        "add": ADD,
    }
    inner = {"scripts": apply_object("ConfigMap", "scripts"), "command": "cmd.run: []"}

    adjustments, warnings = plan_node(metalk8s, "cp-1", states, inner)

    assert (adjustments["etcd_join"], warnings) == ("learner", 0)


@pytest.mark.parametrize(
    "state",
    [
        apply_object("Deployment", "coredns"),
        "metalk8s_kubernetes.object_absent: [kind: Pod, name: kube-controller-manager-boot]",
        "metalk8s_kubernetes.object_present: [name: salt://coredns-deployment.yaml.j2]",
        patch_object("Node", "a", "{spec: {unschedulable: false}}"),
    ],
    ids=["Deployment", "Pod", "file", "Node"],
)
def test_object_of_a_protected_component_causes_a_warning(metalk8s, state):
    assert plan_node(metalk8s, "w-1", {"change": state})[1] == 1


def test_included_state_is_adjusted_under_each_nodes_own_id(metalk8s):
    metalk8s.declare("w-1", "w-2")
    metalk8s.master.write_sls("metalk8s.orchestrate.deploy_node", "include: [.inner]")
    write_states(metalk8s, "inner", {"Finish {{ node }}": KILL})

    assert metalk8s.expand()["retcode"] == 0

    assert [job.no_ops for job in metalk8s.deployments] == [("Finish w-1",), ("Finish w-2",)]


CHECKS = {
    "before": f"module.run: [name: {CHECK}]",
    "add": ADD,
    "after": f"module.run: [{CHECK}: [minion_id: a], retry: {{attempts: 31}}]",
    "wrapped": f"metalk8s.module_run: [{CHECK}: [], attempts: 31]",
    "loop": f"loop.until_no_eval: [name: {CHECK}, expected: healthy]",
    "mine": "salt.function: [name: mine.update, tgt: '*']",
}


@pytest.mark.parametrize(
    ("states", "inner"),
    [({"join": NESTED}, CHECKS), ({"join": NESTED}, {"add": ADD}), (CHECKS, {})],
    ids=["more checks", "no check", "inline"],
)
def test_registration_that_only_ensures_the_member_gets_a_learner(metalk8s, states, inner):
    adjustments, warnings = plan_node(metalk8s, "cp-1", states, inner)

    assert (adjustments["etcd_join"], warnings) == ("learner", 0)


@pytest.mark.parametrize(
    "inner",
    [
        {"add": ADD.replace("2380", "2390")},
        {"add": ADD.replace("name:", "learner: true, name:")},
        {"add": "module.run: [metalk8s_etcd.add_etcd_node: []]"},
        {"add": ADD, "script": "cmd.run: []"},
        {"add": ADD, "again": NESTED},
        {"add": "{{ pillar.missing.key }}"},
    ],
    ids=["other URL", "new argument", "unconditional", "script", "recursive", "no render"],
)
def test_unknown_registration_adds_a_voter_and_keeps_other_adjustments(metalk8s, inner):
    metalk8s.install("cp-2", "master", "etcd")
    adjustments, warnings = plan_node(metalk8s, "cp-1", {"join etcd": NESTED, "kill": KILL}, inner)

    assert adjustments == {
        "skipped": ["kill"],
        "deferred": [],
        "etcd_join": "voter",
        "skipped_uncordon": [],
    }
    assert warnings >= 1


def test_health_check_before_etcd_is_installed_rules_out_a_learner(metalk8s):
    metalk8s.install("cp-2", "master", "etcd")
    install = "salt.state: [sls: [metalk8s.roles.etcd]]"
    states = {"check": CHECKS["before"], "install": install, "add": ADD}

    adjustments, warnings = plan_node(metalk8s, "cp-1", states)

    assert (adjustments["etcd_join"], warnings) == ("voter", 1)


@pytest.mark.parametrize(
    ("state", "is_skipped"),
    [
        ("metalk8s_cordon.node_uncordoned: [name: NODE]", True),
        ("module.run: [metalk8s_kubernetes.uncordon_node: [NODE]]", True),
        ("metalk8s_cordon.node_uncordoned: [name: boot]", False),
        ("cmd.run: [name: kubectl uncordon NODE]", False),
    ],
)
def test_uncordon_is_skipped_or_runs_with_a_warning(metalk8s, state, is_skipped):
    states = {"release": state.replace("NODE", "{{ pillar.orchestrate.node_name }}")}

    adjustments, warnings = plan_node(metalk8s, "w-1", states)

    assert (adjustments["skipped_uncordon"], warnings) == (
        (["release"], 0) if is_skipped else ([], 1)
    )
