"""Wait for nodes to recover from the restart of MetalK8s's API proxy.

The restart cuts a node off from the API for more than ten seconds. That is longer than the leading
controller manager and scheduler may fail to renew their Leases, so they exit and are restarted. The
kubelet is cut off too. Right after the restart, the API therefore still shows these Pods and the
proxy's own Pod as Ready, although they are not.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence

from metalk8s_expand.cluster.nodes import health
from metalk8s_expand.cluster.nodes.heartbeats import HeartbeatWatch, watch_kubelet
from metalk8s_expand.deployments.health import verification
from metalk8s_expand.platform.clock import Clock, Wait, wait_until
from metalk8s_expand.platform.errors import DeadlineError, InvalidField
from metalk8s_expand.platform.hints import Hint, build_command, join_hints
from metalk8s_expand.platform.kubernetes.client import Kube
from metalk8s_expand.platform.kubernetes.metadata import SYSTEM_NAMESPACE
from metalk8s_expand.platform.problems import Problem, label_with_node, to_problem
from metalk8s_expand.runs.output.wait_notice import describe_problems

# How long a Pod's status can be outdated once the proxy is back. A leader may still give up 2 s
# later, and the kubelet retries a failed status update every 10 s.
STATUS_DELAY_S = 15.0
# This allows for the kubelet's longest restart back-off, and for a startup probe.
READY_TIMEOUT_S = 360.0
POLL_INTERVAL_S = 2.0


def wait_for_nodes(
    kube: Kube,
    ignored_pods: Mapping[str, Collection[str]],
    clock: Clock,
    report_wait: Callable[[str], None],
) -> dict[str, Problem]:
    """Wait until these nodes' kubelets have reconnected and their essential Pods are Ready.

    ``ignored_pods`` maps each node to the Pods that were not Ready before its restart. Call this
    after the last restart. Return a problem for each node that does not recover in time, by name.
    """
    names = list(ignored_pods)
    kubelets = {name: watch_kubelet(kube, name) for name in names}
    clock.sleep(STATUS_DELAY_S)
    # The last known problems of each node that has not recovered. None until it has been checked.
    pending: dict[str, list[Problem] | None] = dict.fromkeys(names)

    def check_pending() -> list[Problem]:
        for name in list(pending):
            pending[name] = _find_problems(kube, name, kubelets[name], ignored_pods[name])
            if not pending[name]:
                del pending[name]
        if problems := [each for found in pending.values() for each in found or ()]:
            report_wait(describe_problems(problems))
        return [to_problem(f"{name} has not recovered") for name in pending]

    wait = Wait("the nodes to recover", READY_TIMEOUT_S, POLL_INTERVAL_S)
    try:
        wait_until(wait, check_pending, clock)
    except DeadlineError as error:
        # If a node could not be checked, the wait's own problem is the API error.
        return {
            name: _describe(name, problems or error.problems) for name, problems in pending.items()
        }
    return {}


def _find_problems(
    kube: Kube, name: str, kubelet: HeartbeatWatch, ignored_pods: Collection[str]
) -> list[Problem]:
    node_obj = kube.node(name)
    if node_obj is None:
        return []
    problems = health.find_ready_problems(node_obj) + kubelet.find_problems(name)
    for pod, pod_problems in verification.find_unready_essential_pods(kube, node_obj).items():
        if pod not in ignored_pods:
            problems += pod_problems
    # The kubelet deletes the proxy's mirror Pod before it creates the new one.
    proxy_pod = f"apiserver-proxy-{name}"
    if kube.pod(SYSTEM_NAMESPACE, proxy_pod) is None:
        problems.append(to_problem(f"Pod {SYSTEM_NAMESPACE}/{proxy_pod} does not exist"))
    return problems


def _describe(name: str, problems: Sequence[Problem | InvalidField]) -> Problem:
    message = Hint(
        "its recovery from the restart of its API proxy was not confirmed in time: ",
        join_hints(problems),
        "; check it again: ",
        build_command("health", name),
    )
    return label_with_node("proxy-restart-unrecovered", name, message)
