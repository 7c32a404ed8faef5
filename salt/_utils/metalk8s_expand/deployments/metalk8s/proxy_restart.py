"""Restart MetalK8s's API proxies with its own state, one at a time, where a reload cannot work.

A restart cuts a node off from the API for more than ten seconds, and a faulty one for good.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial

from metalk8s_expand.cluster.health.verification import find_unready_essential_pods
from metalk8s_expand.cluster.nodes import health, roles
from metalk8s_expand.cluster.nodes.heartbeats import HeartbeatWatch, watch_kubelet
from metalk8s_expand.deployments.cluster_wide import stale_proxies
from metalk8s_expand.deployments.cluster_wide.stale_proxies import RESPONSE_TIMEOUT_S, has_succeeded
from metalk8s_expand.deployments.metalk8s import releases
from metalk8s_expand.deployments.metalk8s.proxies import (
    RESTART_ANNOTATION,
    Proxies,
    get_saltenv,
    is_restarting,
    read_states,
)
from metalk8s_expand.platform.clock import Wait, wait_until
from metalk8s_expand.platform.console.formatting import format_first_names
from metalk8s_expand.platform.errors import DeadlineError
from metalk8s_expand.platform.kubernetes.client import Kube, TimeLimit, retry_on_conflict
from metalk8s_expand.platform.kubernetes.objects import (
    SYSTEM_NAMESPACE,
    NodeObject,
    get_annotations,
    get_name,
)
from metalk8s_expand.platform.kubernetes.readiness import find_api_problems
from metalk8s_expand.platform.messages import (
    Command,
    Hint,
    Notice,
    build_command,
    join_hints,
    label_with_node,
    to_notice,
)
from metalk8s_expand.runs.context import RunContext
from metalk8s_expand.runs.operation import Operation
from metalk8s_expand.runs.output.progress import WaitNotice, describe_problems

# MetalK8s's state gives the kubelet 10 s to restart the proxy, and the proxy 300 s to be healthy.
RESTART_TIMEOUT_S = 330.0
# A node that is cut off stays Ready for up to a minute, which is fewer restarts than this.
WATCHED_RESTARTS = 5
# A slow kubelet may replace the bootstrap node's proxy only after the state has returned.
API_TIMEOUT_S = 45.0
# How long a Pod's status can be outdated once the proxy is back. A leader may still give up 2 s
# later, and the kubelet retries a failed status update every 10 s.
STATUS_DELAY_S = 15.0
# This allows for the kubelet's longest restart back-off, and for a startup probe.
READY_TIMEOUT_S = 360.0
POLL_INTERVAL_S = 2.0

# For each restarted node, the Pods that were not Ready before.
Restarted = Mapping[str, Collection[str]]


@dataclass
class Update:
    """The results of the reloads and restarts so far, which outlive an interruption."""

    operation: Operation
    proxies: Proxies
    updated: list[str] = field(default_factory=list)
    with_wrong_servers: list[str] = field(default_factory=list)
    # Why a proxy needs a restart, by node.
    obstacles: dict[str, str] = field(default_factory=dict)
    # The job return of a restart, or why a reload has failed. None if the minion did not respond.
    returns: dict[str, object] = field(default_factory=dict)


def restart_proxies(update: Update, names: Sequence[str]) -> None:
    """Restart these proxies until too many fail or a node goes down, and wait for their nodes."""
    operation, proxies, run = update.operation, update.proxies, update.operation.run
    if proxies.broken:
        operation.problems += [_describe_broken(proxies.nodes[name]) for name in proxies.broken]
        return
    restarted: dict[str, Collection[str]] = {}
    failures = 0
    for name in names:
        node_obj = proxies.nodes[name]
        if failures and roles.has_role(node_obj, roles.BOOTSTRAP):
            continue
        if failures == stale_proxies.MAX_FAILURES:
            break
        begin = partial(_begin_restart, run, node_obj, restarted)
        unready = retry_on_conflict(begin, TimeLimit(API_TIMEOUT_S, run.clock))
        if unready is None:
            break
        job_return = update.returns[name] = _apply_state(run, node_obj)
        if job_return is None or isinstance(job_return, Mapping):
            restarted[name] = unready
            failures += not has_succeeded(job_return)
        elif not is_restarting(node_obj):
            # The job has failed before its first state, as during a concurrent state run.
            _annotate(run.cluster.kube, name, None)
    if restarted:
        _verify(update, restarted)


def _verify(update: Update, restarted: Restarted) -> None:
    """Count the nodes that recover with the right servers as updated."""
    run = update.operation.run
    unrecovered = _wait_for_nodes(run, restarted)
    update.operation.problems += unrecovered.values()
    recovered = [name for name in restarted if name not in unrecovered]
    states = read_states(run.cluster.minions(), recovered)
    for name in recovered:
        if has_succeeded(update.returns[name]):
            _annotate(run.cluster.kube, name, None)
            state = states.get(name)
            if state and state.servers and not state.stale_container:
                is_current = update.proxies.is_current(state)
                (update.updated if is_current else update.with_wrong_servers).append(name)
    stale_proxies.unmark_stale(run.cluster.kube, restarted.keys() & update.updated)


def _begin_restart(run: RunContext, node_obj: NodeObject, restarted: Restarted) -> list[str] | None:
    """Annotate a Node and return its unready Pods. Return None if a restarted node is down."""
    kube, name = run.cluster.kube, get_name(node_obj)
    recent = map(kube.node, list(restarted)[-WATCHED_RESTARTS:])
    if not all(health.is_ready(each) for each in recent if each):
        return None
    run.ensure_can_continue(f"restarting the API proxy of {name}")
    if is_restarting(node_obj):
        # An earlier restart may be the reason why any other Pod is not Ready.
        return get_annotations(node_obj)[RESTART_ANNOTATION].split(",")
    unready = list(find_unready_essential_pods(kube, node_obj))
    _annotate(kube, name, ",".join(unready))
    return unready


def _annotate(kube: Kube, name: str, value: str | None) -> None:
    kube.merge_patch_node(name, {"metadata": {"annotations": {RESTART_ANNOTATION: value}}})


def _apply_state(run: RunContext, node_obj: NodeObject) -> object:
    """Raises DeadlineError if this process uses that proxy, and the API does not return."""
    cluster, name = run.cluster, get_name(node_obj)
    run.progress("", "proxies", f"restarting the API proxy of {name}")
    arguments = [releases.API_PROXY.name, {"__kwarg__": True, "saltenv": get_saltenv(node_obj)}]
    # A busy minion can miss Salt's query for the running job, although the state goes on.
    returns = cluster.minions(resends=False).run_job(
        [name], "state.sls", arguments, RESTART_TIMEOUT_S, waits_if_silent=True
    )
    if has_succeeded(returns.get(name)):
        # The state restarts nothing if the file is back to the content that the Pod started with.
        state = read_states(cluster.minions(), [name]).get(name)
        if state and state.stale_container:
            keywords = {"__kwarg__": True, "python_shell": False}
            stop = [["crictl", "stop", state.stale_container], keywords]
            cluster.minions().run_job([name], "cmd.run_all", stop, RESPONSE_TIMEOUT_S)
    if roles.has_role(node_obj, roles.BOOTSTRAP):
        what, hint = "the API behind the restarted proxy", _build_repair_hint(node_obj)
        wait = Wait(what, RESTART_TIMEOUT_S, node=name, code="api-proxy-not-ready", hint=hint)
        wait_until(wait, partial(find_api_problems, cluster.kube), run.clock)
    return returns.get(name)


def _wait_for_nodes(run: RunContext, restarted: Restarted) -> dict[str, Notice]:
    """Return a problem for each node whose kubelet or essential Pods do not recover in time.

    A restart outlasts the Leases of the leading controller manager and scheduler, so they exit. The
    kubelet is cut off too, so the API still shows them and the proxy as Ready at first.
    """
    kube, names = run.cluster.kube, format_first_names(list(restarted))
    run.progress("", "proxies", f"waiting for the system Pods on {names} to be Ready")
    notice = WaitNotice(run.progress, run.clock, "", "proxies")
    kubelets = {name: watch_kubelet(kube, name) for name in restarted}
    # The last known problems of each node that has not recovered.
    pending: dict[str, list[Notice]] = {name: [] for name in restarted}

    def check_pending() -> list[Notice]:
        for name in list(pending):
            pending[name] = _find_recovery_problems(kube, name, kubelets[name], restarted[name])
            if not pending[name]:
                del pending[name]
        if problems := [each for found in pending.values() for each in found]:
            notice.update(describe_problems(problems))
        return problems

    run.stoppable_clock.sleep(STATUS_DELAY_S)
    wait = Wait("the nodes to recover", READY_TIMEOUT_S, POLL_INTERVAL_S)
    unrecovered = {}
    try:
        wait_until(wait, check_pending, run.stoppable_clock)
    except DeadlineError as error:
        for name, problems in pending.items():
            message = Hint(
                "its recovery from the restart of its API proxy was not confirmed in time: ",
                # If a node could not be checked, the wait's own problem is the API error.
                join_hints(problems or error.problems),
                "; check it again: ",
                build_command("health", name),
            )
            unrecovered[name] = label_with_node("proxy-restart-unrecovered", name, message)
    return unrecovered


def _find_recovery_problems(
    kube: Kube, name: str, kubelet: HeartbeatWatch, ignored_pods: Collection[str]
) -> list[Notice]:
    node_obj = kube.node(name)
    if node_obj is None:
        return []
    problems = health.find_ready_problems(node_obj) + kubelet.find_problems(name)
    for pod, faults in find_unready_essential_pods(kube, node_obj).items():
        if pod not in ignored_pods:
            problems += faults
    # The kubelet deletes the proxy's mirror Pod before it creates the new one.
    if kube.pod(SYSTEM_NAMESPACE, f"apiserver-proxy-{name}") is None:
        problems.append(to_notice(f"Pod apiserver-proxy-{name} does not exist"))
    return problems


def _describe_broken(node_obj: NodeObject) -> Notice:
    name = get_name(node_obj)
    message = Hint(
        "it is not Ready since the restart of its API proxy, so no other proxy is restarted; ",
        _build_repair_hint(node_obj),
        "; if the node is down for another reason, run this on the bootstrap node instead: ",
        Command(f"kubectl annotate node {name} {RESTART_ANNOTATION}-"),
    )
    return label_with_node("proxy-restart-unrecovered", name, message)


def _build_repair_hint(node_obj: NodeObject) -> Hint:
    arguments = f"{releases.API_PROXY.name} saltenv={get_saltenv(node_obj)}"
    command = Command(f"salt {get_name(node_obj)} state.sls {arguments}")
    return Hint("fix the cause, and apply the proxy's state again: ", command)
