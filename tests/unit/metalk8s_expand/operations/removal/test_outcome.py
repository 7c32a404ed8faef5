"""A removal changes only what its dry run lists, in both deployments."""

import copy

from hypothesis import Phase, assume, example, given, settings
from hypothesis import strategies as st

from metalk8s_expand.cluster.nodes.manifest import STALE_PROXY_LABEL
from metalk8s_expand.operations.removal import host_reset
from metalk8s_expand.operations.removal.steps import REMOVAL_STEPS
from metalk8s_expand.platform.errors import UnreachableError
from tests.fakes.kube import PODS
from tests.simulation import library
from tests.simulation.cluster import METALK8S, STANDALONE
from tests.simulation.controllers import POD_GC_DELAY_S
from tests.simulation.machines import ETCD
from tests.simulation.removal import ADDRESSES, create_cluster, wrap_step

NODES = ("cp-1", "cp-2", "w-1")
FAULTS = ("undeclared", "off", "no etcd", "no key", "no Node", "labeled", "cordoned", "uncordoned")
STEPS = [step.name for step in REMOVAL_STEPS]
HOST_STEPS = {host_reset.RESET: "retire", host_reset.STOP_API_SERVER: "api_server"}


def inject(cluster, name, fault):
    if fault == "undeclared":
        cluster.pillar["nodes"].pop(name, None)
    elif fault == "off":
        cluster.power_off(name)
    elif fault == "no etcd":
        cluster.stop(name, ETCD)
    elif fault == "no key":
        cluster.keys.known.pop(name, None)
    elif name not in cluster.kube.nodes_by_name:
        return
    elif fault == "no Node":
        del cluster.kube.nodes_by_name[name]
    elif fault == "labeled":
        cluster.node(name)["metadata"]["labels"][STALE_PROXY_LABEL] = "true"
    else:
        cluster.node(name)["spec"]["unschedulable"] = fault == "cordoned"


def fail_step(run_step, removal):
    raise UnreachableError("connection refused")


def is_daemon_set_pod(pod):
    return any(owner["kind"] == "DaemonSet" for owner in pod["metadata"]["ownerReferences"])


def read_state(cluster):
    """Return the cluster's state, keyed by the work that may change it and the affected node."""
    state = {("key", name): key for name, key in cluster.keys.known.items()}
    state.update({("member", each.name): each.id for each in cluster.etcd.listed.values()})
    for name in ADDRESSES:
        for mode, step in HOST_STEPS.items():
            state[step, name] = cluster.machine(name).modes.count(mode)
        all_pods = cluster.kube.objects[PODS.format("ns")].values()
        pods = [pod for pod in all_pods if pod["spec"]["nodeName"] == name]
        daemon_set_pods = [pod for pod in pods if is_daemon_set_pod(pod)]
        state["drain", name] = [pod for pod in pods if not is_daemon_set_pod(pod)]
        node = cluster.kube.nodes_by_name.get(name, {})
        state["node", name] = (node.get("spec"), daemon_set_pods)
        state["update-api-proxy", name] = sum(
            name in names and function.startswith(("state.", "metalk8s_expand_host.reload"))
            for names, function, _ in cluster.minions.asked
        )
    return copy.deepcopy(state)


def find_changed(before, after):
    return {key for key in {*before, *after} if before.get(key) != after.get(key)}


def check_run_against_plan(cluster, name, force):
    before, changes = read_state(cluster), cluster.changes
    nodes = copy.deepcopy(cluster.kube.nodes_by_name)

    plan = cluster.remove(name, force=force, dry_run=True)
    assert (read_state(cluster), cluster.changes) == (before, changes)
    report = cluster.remove(name, force=force)

    planned = {(step["name"], name) for step in plan["steps"]}
    if ("out_of_service", name) in planned:
        planned.add(("drain", name))
    planned |= {(kind, each) for kind, names in plan["pending_work"].items() for each in names}
    assert find_changed(before, read_state(cluster)) <= planned
    assert find_changed(nodes, cluster.kube.nodes_by_name) <= {each for _, each in planned}
    if report.get("unchanged") or not planned:
        assert (read_state(cluster), cluster.changes) == (before, changes)
    if plan["refused"]:
        assert (bool(report["retcode"]), planned) == (True, set())
    elif report["retcode"] == 0:
        assert cluster.is_removed(name)


@settings(max_examples=settings.default.max_examples // 5, phases=[Phase.explicit, Phase.generate])
@given(
    is_standalone=st.booleans(),
    name=st.sampled_from(NODES),
    failed_step=st.none() | st.sampled_from(STEPS),
    faults=st.lists(st.tuples(st.sampled_from(NODES), st.sampled_from(FAULTS)), max_size=3),
    force=st.booleans(),
)
@example(is_standalone=True, name="cp-2", failed_step=None, faults=[("cp-2", "off")], force=True)
@example(is_standalone=True, name="w-1", failed_step=None, faults=[("w-1", "off")], force=True)
def test_run_changes_only_what_its_plan_lists(
    tmp_path_factory, is_standalone, name, failed_step, faults, force
):
    with library.connect():
        deployment = STANDALONE if is_standalone else METALK8S
        cluster = create_cluster(tmp_path_factory.mktemp("cluster"), deployment)
        if failed_step:
            with wrap_step(failed_step, fail_step):
                cluster.remove(name)
        for fault in faults:
            inject(cluster, *fault)
        cluster.wait(POD_GC_DELAY_S + 1)
        assume(cluster.is_api_up)

        check_run_against_plan(cluster, name, force)
        cluster.wait(POD_GC_DELAY_S + 1)
        # The second plan is empty, unless the first run was refused or left work undone.
        check_run_against_plan(cluster, name, force=False)
