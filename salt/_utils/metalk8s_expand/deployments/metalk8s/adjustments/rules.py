"""Decide from the rendered SLS how MetalK8s's deployment can run without disrupting the cluster.

The deployment ends by killing every controller manager, restarts CoreDNS for each infra node, and
adds an etcd member as a voter before that member is running. A run avoids this by skipping the
kill, restarting CoreDNS once at its end, and adding a learner first. It also skips the uncordon,
which would let workloads onto the node before it is verified.

States are recognized by the functions that they call. Their IDs, number and requisites change
between MetalK8s's releases, and do not matter. A state that calls anything else runs unchanged.

Each adjustment can go once no supported release has its state. The kill is itself a workaround,
from https://github.com/scality/metalk8s/pull/1028. For all the states, see
https://github.com/scality/metalk8s/blob/128.0.1/salt/metalk8s/orchestrate/deploy_node.sls
"""

from __future__ import annotations

import re
from collections.abc import Callable, Collection, Mapping, Sequence
from itertools import chain
from signal import SIGKILL, SIGTERM

from metalk8s_expand.deployments.metalk8s import releases
from metalk8s_expand.deployments.metalk8s.adjustments.state_calls import Call
from metalk8s_expand.platform.parsing.schema import get_nested_string

# What each state of ``deploy_node`` calls, by state ID.
StateCalls = Mapping[str, Sequence[Call]]

CONTROLLER_MANAGER = "kube-controller-manager"

KILL_FUNCTION = "ps.pkill"
UNCORDON_FUNCTIONS = ("metalk8s_cordon.node_uncordoned", "metalk8s_kubernetes.uncordon_node")
RESTART_FUNCTION = "metalk8s_kubernetes.rollout_restart"
# This adds nothing if the peer URL is in the member list, even as a learner.
ENSURE_MEMBER_FUNCTION = "metalk8s_etcd.member_present"
HEALTH_CHECK_FUNCTION = "metalk8s_etcd.check_etcd_health"
# Prefixes of the functions that only read, wait, report, or refresh Salt's own data.
HARMLESS_FUNCTIONS = (
    "event.",
    "http.wait_for_successful_query",
    "log.",
    "metalk8s.check_pillar_keys",
    "metalk8s_checks.",
    HEALTH_CHECK_FUNCTION,
    "metalk8s_etcd.get_etcd_member_list",
    "metalk8s_etcd.urls_exist_in_cluster",
    "metalk8s_kubernetes.get_",
    "metalk8s_kubernetes.list_",
    "metalk8s_saltutil.wait_minions",
    "mine.",
    "saltutil.refresh_",
    "saltutil.sync_",
    "test.",
)
KUBERNETES_MODULE = "metalk8s_kubernetes."
# Kubernetes objects do not affect etcd's membership either.
LEARNER_SAFE_FUNCTIONS = (*HARMLESS_FUNCTIONS, KUBERNETES_MODULE)
# Changing an object of these kinds in kube-system can disrupt the component that it is named after.
COMPONENT_KINDS = ("ConfigMap", "DaemonSet", "Deployment", "Pod", "ReplicaSet", "Service")

CONTROLLER_MANAGER_PATTERN = re.compile(r"controller.?manager|kube-controller\b", re.IGNORECASE)
DNS_PATTERN = re.compile(r"coredns|kube-dns", re.IGNORECASE)
UNCORDON_PATTERN = re.compile(r"uncordon", re.IGNORECASE)
ETCD_CLIENT_PATTERN = re.compile(r"metalk8s_etcd\.|etcdctl")


def mentions_subject(text: str) -> bool:
    """Return whether the text mentions the controller manager, CoreDNS, etcd or an uncordon."""
    patterns = (CONTROLLER_MANAGER_PATTERN, DNS_PATTERN, UNCORDON_PATTERN)
    has_word = any(word in text.lower() for word in ("etcd", "unschedulable"))
    return has_word or any(pattern.search(text) for pattern in patterns)


def is_controller_manager_kill(call: Call) -> bool:
    arguments = call.bind("pattern", "user", "signal", "full")
    return (
        call.function == KILL_FUNCTION
        and arguments.get("pattern") == CONTROLLER_MANAGER
        and arguments.get("signal", SIGTERM) in (SIGTERM, SIGKILL)
    )


def is_dns_restart(call: Call) -> bool:
    arguments = call.bind("name")
    return (
        call.function == RESTART_FUNCTION
        and arguments.get("name") == "coredns"
        and arguments.get("namespace") == "kube-system"
        and arguments.get("kind", "Deployment") == "Deployment"
    )


def is_uncordon(call: Call, node: str) -> bool:
    arguments = call.bind("node_name")
    target = arguments.get("node_name", arguments.get("name"))
    return call.function in UNCORDON_FUNCTIONS and target == node


def find_states(deployment: StateCalls, is_match: Callable[[Call], bool]) -> tuple[str, ...]:
    """Return the IDs of the states that make matching calls and no others."""
    return tuple(
        state_id for state_id, calls in deployment.items() if calls and all(map(is_match, calls))
    )


def find_unknown_states(
    deployment: StateCalls, subject: re.Pattern[str], known: Collection[str]
) -> tuple[str, ...]:
    """Return the IDs of the states that may disrupt the subject, apart from the ``known`` ones."""
    unknown = []
    for state_id, calls in deployment.items():
        changes = [call for call in calls if not call.function.startswith(HARMLESS_FUNCTIONS)]
        targets = [_describe_target(call, state_id) for call in changes]
        if state_id not in known and any(map(subject.search, targets)):
            unknown.append(state_id)
    return tuple(unknown)


def find_registration(deployment: StateCalls) -> tuple[str, ...]:
    """Return the IDs of the states that talk to etcd."""
    return tuple(
        state_id
        for state_id, calls in deployment.items()
        if any(ETCD_CLIENT_PATTERN.search(_describe_target(call)) for call in calls)
    )


def _describe_target(call: Call, state_id: str = "") -> str:
    """Return the text that tells what a call acts on.

    For a Kubernetes object, only its kind and name count, because its data can mention anything.
    For any other call, the text has the state's ID, the function and all its arguments.
    """
    arguments = call.bind("name")
    is_about_object = "object" in call.function or "kind" in arguments
    if not call.function.startswith(KUBERNETES_MODULE) or not is_about_object:
        return f"{state_id} {call}"
    manifest = arguments.get("manifest")

    def get_field(*path: str) -> str | None:
        return get_nested_string(manifest, *path) or arguments.get(path[-1])

    kind = get_field("kind")
    name = str(get_field("metadata", "name"))
    if kind is None:
        # The object is in a file, and the name is its path.
        return f"{state_id} {name}"
    if kind == "Node":
        return "uncordon" if _is_schedulable(manifest or arguments.get("patch")) else ""
    is_in_kube_system = get_field("metadata", "namespace") in ("kube-system", None)
    return name if kind in COMPONENT_KINDS and is_in_kube_system else ""


def _is_schedulable(node_fields: object) -> bool:
    spec = node_fields.get("spec") if isinstance(node_fields, Mapping) else None
    return isinstance(spec, Mapping) and not spec.get("unschedulable", True)


def accepts_learner(deployment: StateCalls, peer_url: str) -> bool:
    """Return whether the deployment works if etcd already has a learner at this peer URL.

    It does if the registration's only change is to ensure that this URL is in the member list.
    """
    if _checks_health_before_installing(deployment):
        return False
    calls = [call for state_id in find_registration(deployment) for call in deployment[state_id]]
    changes = [call for call in calls if not call.function.startswith(LEARNER_SAFE_FUNCTIONS)]
    return bool(changes) and all(_ensures_member(call, peer_url) for call in changes)


def _checks_health_before_installing(deployment: StateCalls) -> bool:
    """Return whether a health check would fail on a learner that cannot have started yet."""
    has_checked = False
    for call in chain.from_iterable(deployment.values()):
        applied = str(call.keywords.get("sls"))
        if any(name in applied for name in releases.ETCD_ROLE.names):
            return has_checked
        has_checked |= call.function == HEALTH_CHECK_FUNCTION
    return False


def _ensures_member(call: Call, peer_url: str) -> bool:
    # With another argument, MetalK8s might manage a learner itself.
    arguments = {key: value for key, value in call.keywords.items() if key != "name"}
    return call.function == ENSURE_MEMBER_FUNCTION and arguments == {"peer_urls": [peer_url]}
