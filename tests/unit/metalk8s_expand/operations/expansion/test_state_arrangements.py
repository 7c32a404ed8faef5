"""Only states that match the table are adjusted. The plan warns about what the others may do."""

from __future__ import annotations

import pytest

from tests.results import read_deployment

pytestmark = pytest.mark.heavy

DEPLOYMENT = "metalk8s.orchestrate.deploy_node"
REGISTRATION = "metalk8s.orchestrate.register_etcd"
KILL = "Kill kube-controller-manager on all master nodes"
ALL = {
    "skipped": [KILL],
    "deferred": ["Restart CoreDNS pods"],
    "etcd_join": "learner",
    "skipped_uncordon": ["Uncordon the node"],
}
NO_KILL, NO_DNS, NO_UNCORDON = {"skipped": []}, {"deferred": []}, {"skipped_uncordon": []}
VOTER = {"etcd_join": "voter"}
PATTERN = "{pattern: kube-controller-manager}"
NESTED = "salt.runner: [name: state.orchestrate, mods: [inner]]"


def plan_with(metalk8s, *edits, inner=""):
    """Return the adjustments that the edits have changed, and how many warnings they have added."""
    metalk8s.install("cp-2", "master", "etcd")
    metalk8s.declare("cp-1")
    address = metalk8s.addresses["cp-1"]
    metalk8s.pillar["nodes"]["cp-1"] = {"roles": ["master", "etcd", "infra"], "address": address}
    usual = metalk8s.plan()
    assert read_deployment(usual, "cp-1")["adjustments"] == ALL
    for edit in edits:
        metalk8s.master.edit_sls(*edit)
    if inner:
        metalk8s.master.write_sls("inner", inner)
    plan = metalk8s.plan()
    adjustments = read_deployment(plan, "cp-1")["adjustments"]
    changed = {key: value for key, value in adjustments.items() if value != ALL[key]}
    return changed, len(plan["warnings"]) - len(usual["warnings"])


def add_state(state):
    return DEPLOYMENT, f"\n{KILL}:\n", f"\nAdded:\n  {state}\n{KILL}:\n"


@pytest.mark.parametrize(
    ("old", "new", "changed", "warnings"),
    [
        (KILL, "Renamed", NO_KILL, 1),
        (PATTERN, "{pattern: kube-controller-manager, signal: 1}", NO_KILL, 1),
        (PATTERN, PATTERN + "\n    - names: [ps.pkill, system.reboot]", NO_KILL, 1),
        (PATTERN, PATTERN + "\n    - check_cmd: [./has-restarted]", NO_KILL, 1),
        (PATTERN, PATTERN + "\n    - use_in: [salt: Refresh the mine]", NO_KILL, 1),
        (f"\n{KILL}:", f"\n{KILL}:\n  cmd.run: [name: reboot]", NO_KILL, 1),
        (f"\n{KILL}:", f"\nextend: {{{KILL}: {{salt: [kwarg: x]}}}}\n{KILL}:", NO_KILL, 1),
        # The second warning says that the restart comes before the uncordon.
        ("kind: Deployment", "kind: DaemonSet", NO_DNS, 2),
        ("kind: Deployment", "kind: Deployment\n    - system.reboot: []", NO_DNS, 2),
        ("uncordoned:\n    - name: {{ node }}", "uncordoned:\n    - name: boot", NO_UNCORDON, 1),
        ("[metalk8s.orchestrate.register_etcd]", "[metalk8s.other]", VOTER, 1),
        ("salt: Install etcd node", "salt: Refresh the mine", VOTER, 1),
        (PATTERN, PATTERN + "\n    - retry: {attempts: 2}\n    - timeout: 5", {}, 0),
    ],
)
def test_state_that_differs_from_its_row_runs_with_a_warning(metalk8s, old, new, changed, warnings):
    assert plan_with(metalk8s, (DEPLOYMENT, old, new)) == (changed, warnings)


@pytest.mark.parametrize(
    ("state", "changed", "warnings"),
    [
        (f"cmd.run: [name: 'true', require: [{KILL}, Uncordon the node]]", {}, 0),
        ("cmd.run: [name: pkill kube-controller-manager]", {}, 1),
        ("metalk8s_kubernetes.object_absent: [kind: Deployment, name: coredns]", {}, 2),
        ("cmd.run: [name: kubectl uncordon boot]", NO_UNCORDON, 1),
        ("metalk8s_kubernetes.object_updated: [patch: {unschedulable: false}]", NO_UNCORDON, 1),
        ("module.run: [metalk8s_etcd.check_etcd_health: []]", VOTER, 1),
        ("salt.runner: [name: site.uncordon_node, arg: [boot]]", NO_UNCORDON, 1),
        (f"salt.function: [use: [salt: {KILL}]]", NO_KILL | NO_DNS | NO_UNCORDON | VOTER, 4),
    ],
)
def test_added_state_causes_a_warning_if_it_may_disrupt(metalk8s, state, changed, warnings):
    assert plan_with(metalk8s, add_state(state)) == (changed, warnings)


@pytest.mark.parametrize(
    ("inner", "changed", "warnings"),
    [
        ("# Not CoreDNS.\n{{ coredns.cluster_domain }}: cmd.run", {}, 0),
        ("kubectl rollout restart deployment coredns: cmd.run", {}, 2),
        ("etcdctl member add: cmd.run", VOTER, 1),
        ("include: [site.etcd]", NO_UNCORDON | VOTER, 4),
        (f"a: {{{NESTED}}}", NO_UNCORDON | VOTER, 4),
    ],
)
def test_added_orchestration_is_judged_by_its_source(metalk8s, inner, changed, warnings):
    assert plan_with(metalk8s, add_state(NESTED), inner=inner) == (changed, warnings)


@pytest.mark.parametrize(
    "new",
    [
        "    - learner: true\n    - peer_urls:",
        "    - order: 1\nAdded:\n  cmd.run:\n    - env:",
        "{{ pillar.missing.key }}",
    ],
    ids=["new argument", "script", "no render"],
)
def test_unknown_registration_adds_a_voter_and_keeps_other_adjustments(metalk8s, new):
    assert plan_with(metalk8s, (REGISTRATION, "    - peer_urls:", new)) == (VOTER, 1)


def test_unknown_registration_is_searched_for_other_disruptions(metalk8s):
    script = "    - order: 1\nAdded:\n  cmd.run:\n    - name: kubectl uncordon boot\n    - env:"
    edit = (REGISTRATION, "    - peer_urls:", script)

    assert plan_with(metalk8s, edit) == (VOTER | NO_UNCORDON, 2)


def test_health_check_outside_the_registration_rules_out_a_learner(metalk8s):
    check = "Check etcd cluster health:\n  module.run: [metalk8s_etcd.check_etcd_health: []]\n"

    assert plan_with(
        metalk8s, (DEPLOYMENT, "Cordon the node:\n", f"{check}Cordon the node:\n")
    ) == (VOTER, 1)


def test_registration_of_releases_before_134_gets_a_learner(metalk8s):
    wrapper = (REGISTRATION, "module.run:", "metalk8s.module_run:\n    - attempts: 31")

    assert plan_with(metalk8s, wrapper) == ({}, 0)


def test_state_is_not_adjusted_if_it_differs_for_a_minion_that_is_up(metalk8s):
    signal = '\n    {{ "- signal: 1" if salt.saltutil.runner("manage.up") }}'

    assert plan_with(metalk8s, (DEPLOYMENT, PATTERN, PATTERN + signal)) == (NO_KILL, 1)
