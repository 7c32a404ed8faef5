"""Search the simulated cluster for violations of its invariants."""

import random
from contextlib import contextmanager
from dataclasses import replace

import mock
import pytest

from metalk8s_expand.cluster.etcd import quorum
from metalk8s_expand.cluster.hosts import verdict
from metalk8s_expand.cluster.nodes import health, manifest
from metalk8s_expand.deployments.interface.traits import EtcdJoin
from metalk8s_expand.deployments.metalk8s.adjustments import inspection
from metalk8s_expand.operations.removal import (
    kubelet_monitor,
    safety_checks,
    scheduler,
    step_reasons,
)
from metalk8s_expand.operations.removal.planning import builder
from metalk8s_expand.operations.removal.step_table import REMOVAL_STEPS
from metalk8s_expand.operations.replacement import rules
from tests.simulation import lives
from tests.simulation.cluster import METALK8S, STANDALONE
from tests.simulation.operator import ViolationError
from tests.simulation.situations import REFUSALS, SITUATIONS
from tests.simulation.sweep import Sweep, check_refusal

pytestmark = [pytest.mark.heavy, pytest.mark.no_cover]

SAMPLE_SIZE = 3
# The deployments differ in how a master joins and leaves.
STANDALONE_SITUATIONS = ("add_master_and_infra", "add_roles", "remove_leader", "move_master")
each_situation = pytest.mark.parametrize(
    ("deployment", "situation"),
    [
        *((METALK8S, situation) for situation in SITUATIONS),
        *((STANDALONE, situation) for situation in STANDALONE_SITUATIONS),
    ],
)


@contextmanager
def change_step(name, **changes):
    steps = [replace(step, **changes) if step.name == name else step for step in REMOVAL_STEPS]
    with (
        mock.patch.object(builder, "REMOVAL_STEPS", steps),
        mock.patch.object(scheduler, "REMOVAL_STEPS", steps),
    ):
        yield


def is_unready(inventory):
    return "it is not Ready" if health.find_ready_problems(inventory.node or {}) else None


def taint_at_once(removal):
    kube = removal.run.cluster.kube
    kube.merge_patch_node(
        removal.name, manifest.build_out_of_service_patch(kube.node(removal.name))
    )


# Each has a situation, a mistake in a safety rule, and the invariant that notices it.
MISTAKES = {
    "a member leaves whatever remains": (
        "remove_leader",
        mock.patch.object(quorum, "_find_shrink_problems", return_value=[]),
        "keeps_the_control_plane",
    ),
    "a member joins as a voter": (
        "add_second_master",
        mock.patch.object(
            inspection,
            "_choose_etcd_join",
            lambda node, *_: EtcdJoin.VOTER if node.is_etcd else None,
        ),
        "keeps_the_control_plane",
    ),
    "any machine at the address is the node": (
        "remove_name_at_the_address_of_another_node",
        mock.patch.object(verdict, "identify", return_value=verdict.Identity.THIS_NODE),
        "destroys_only_named_nodes",
    ),
    "force ignores the signs of life": (
        "force_out_worker_with_only_a_minion",
        mock.patch.object(verdict, "_list_responders", return_value=[]),
        "refuses_force_for_running_hosts",
    ),
    "a NotReady host is tainted although it runs": (
        "remove_worker_without_kubelet",
        change_step("out_of_service", reason=is_unready, run=taint_at_once),
        "keeps_one_writer",
    ),
    "a cordoned node is not drained": (
        "remove_cordoned_worker",
        change_step("drain", reason=step_reasons.reason_to_cordon),
        "evicts_without_surprise",
    ),
    "force ignores a Lease that is being renewed": (
        "force_out_worker_with_only_a_lease",
        mock.patch.object(kubelet_monitor, "read_renewal", return_value=""),
        "refuses_force_for_running_hosts",
    ),
    "force ignores a Lease that is renewed after the plan": (
        "force_out_worker_whose_kubelet_starts_again",
        mock.patch.object(safety_checks, "read_renewal", return_value=""),
        "keeps_one_writer",
    ),
    "the replacement counts as the old node": (
        "move_master",
        mock.patch.object(rules, "has_old_node", return_value=True),
        "is_idempotent",
    ),
}


def inject_faults(directory, deployment, situation, select=list):
    sweep = Sweep(directory, deployment, situation)
    faults = select(sweep.list_faults())
    assert faults
    for fault in faults:
        sweep.inject(fault)


@each_situation
def test_sample_of_the_sweep(tmp_path, deployment, situation):
    def select(faults):
        return random.Random(situation).sample(faults, SAMPLE_SIZE)

    inject_faults(tmp_path, deployment, situation, select)


@pytest.mark.slow
@each_situation
def test_whole_sweep(tmp_path, deployment, situation):
    inject_faults(tmp_path, deployment, situation)


@pytest.mark.parametrize("situation", REFUSALS)
def test_advice_of_a_refusal(tmp_path, situation):
    check_refusal(tmp_path, situation)


@pytest.mark.parametrize("seed", [1, 2])
def test_random_lives(tmp_path, seed):
    lives.live(lives.create_founders(tmp_path), seed, count=10)


@pytest.mark.slow
@pytest.mark.parametrize(("situation", "mistake", "rule"), MISTAKES.values(), ids=list(MISTAKES))
def test_planted_mistake_is_caught(tmp_path, situation, mistake, rule):
    def select(faults):
        return random.Random(situation).sample(faults, len(faults))

    with mistake, pytest.raises(ViolationError) as caught:
        inject_faults(tmp_path, METALK8S, situation, select)
    assert caught.value.rule == rule
