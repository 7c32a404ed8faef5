"""Test that a node starts a Pod that reaches another node's Pod, a Service and the cluster's DNS.

The Pods involve one or two peers. For all the others, ``routes.py`` first checks the node's routes.

A node that does not pass has failed, whatever the cause. The test is only inconclusive if the
obstacle is the whole cluster's: the API accepts no test Pods, there is no peer, or a control, the
same check without that node, fails too.
"""

from __future__ import annotations

import logging
import math
import secrets
from collections import OrderedDict, deque
from collections.abc import Callable, Container, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import cache, cached_property, partial
from itertools import chain, islice

from metalk8s_expand.cluster.config.settings import Settings
from metalk8s_expand.cluster.context import ClusterContext
from metalk8s_expand.cluster.health import pod_network
from metalk8s_expand.cluster.nodes import health
from metalk8s_expand.cluster.nodes.cordon import awaits_pod_test, is_cordoned
from metalk8s_expand.cluster.nodes.manifest import VERSION_LABEL
from metalk8s_expand.cluster.nodes.node_addresses import get_calico_subnet, get_internal_ip
from metalk8s_expand.cluster.workloads.drain_rules import select_pods_to_evict
from metalk8s_expand.deployments.resolver import resolve_deployment
from metalk8s_expand.operations.pod_test import pods
from metalk8s_expand.operations.pod_test.pods import PodPair, Stage
from metalk8s_expand.operations.pod_test.routes import (
    MAX_CACHE_AGE_S,
    UNKNOWN_ROUTES,
    RouteCheck,
    RouteStatus,
    describe_missing,
)
from metalk8s_expand.platform.clock import NEXT_TURN, Clock, Task, Wait, retry_until
from metalk8s_expand.platform.console.formatting import format_first_names
from metalk8s_expand.platform.documentation import locate_document
from metalk8s_expand.platform.errors import (
    ConflictError,
    DeadlineError,
    DeployError,
    ExpandError,
    LockedError,
    StoppedError,
    UnreachableError,
)
from metalk8s_expand.platform.kubernetes.objects import (
    KUBELET_PORT,
    NodeObject,
    get_labels,
    get_name,
    get_taints,
)
from metalk8s_expand.platform.messages import Command, Hint, Notice, Text, join_hints, to_notice
from metalk8s_expand.platform.parsing.addresses import join_host_port
from metalk8s_expand.platform.salt.pillar import read_master_pillar
from metalk8s_expand.runs.output.progress import Progress, describe_problems
from metalk8s_expand.runs.scheduler import run_tasks

log = logging.getLogger(__name__)


POLL_INTERVAL_S = 0.5
# For as long as a healthy pair may take, because the node's maintenance window waits for it.
FAST_POLL_INTERVAL_S = 0.1
# How long a pair of Pods may go without passing another check.
STALL_TIMEOUT_S = 30.0
# How long Pods may take to start on a busy host, unless their kubelet reports a failure.
START_TIMEOUT_S = 120.0
EVENT_POLL_INTERVAL_S = 5.0
# A healthy pair has passed by then, so its progress shows no symptom.
EXPLAIN_AFTER_S = 10.0
# How much longer the node gets after the control has passed. The cluster may only just have
# recovered, and CoreDNS caches a negative response for 30 seconds.
GRACE_PERIOD_S = 45.0
# A new namespace rejects Pods until the controller manager has created its ServiceAccount.
NAMESPACE_TIMEOUT_S = 5.0
CLEANUP_TIMEOUT_S = 30.0
# A test puts up to four Pods on a peer, and a small cluster has only one peer.
MAX_CONCURRENT_TESTS = 10
# This many failed controls in a row indicate a cluster-wide obstacle, such as a network policy.
MAX_FAILED_CONTROLS = 3
# A failed request does not show such an obstacle, so the test starts again for this long.
RETRY_TIMEOUT_S = 60.0
RETRY_INTERVAL_S = 5.0

SYMPTOMS = {
    Stage.UNKNOWN: "the test Pod on {peer} does not start",
    Stage.START: "the test Pod on {node} does not start",
    Stage.TRAFFIC: "Pods on {nodes} do not reliably reach each other through Services",
    Stage.DNS: "a Pod on {node} does not reliably resolve the name of a Service",
}
MINION_HINT = "start its minion or reduce the load on its host, then run the same command again"
START_HINT = (
    "repair the node's container runtime, its network Pod or its access to the image registry, then"
    " run the same command again"
)
NETWORK_HINT = (
    "check that the host forwards IP packets, that no other host has its address, that no firewall"
    " drops Pod traffic, and that kube-proxy and the network Pod are running, then run the same"
    " command again; to list these Pods, run on the bootstrap node: "
)
UNREACHABLE_PEER_CODE = "pod-peer-unreachable"

# Returns None if the node has passed.
NodeTest = Task[DeployError | None]


def is_node_at_fault(error: DeployError) -> bool:
    """Return whether a test's error is a verdict on the node, rather than inconclusive."""
    return error.code == "probe-failed"


class PodTest:
    """Tests the nodes of one command. ``select_image`` returns the image for a node name.

    Only the holder of the lock may set ``deletes_leftovers``, which clears the whole namespace.
    No node needs a route to those in ``joining`` before they have been tested.
    """

    def __init__(
        self,
        cluster: ClusterContext,
        select_image: Callable[[str], str],
        clock: Clock,
        deletes_leftovers: bool,
        joining: Container[str] = (),
    ) -> None:
        self._kube = cluster.kube
        self.routes = RouteCheck(cluster, clock, joining)
        self._joining = joining
        self._select_image = select_image
        self._clock = clock
        self._deletes_leftovers = deletes_leftovers
        self._id = secrets.token_hex(5)
        self._active_tests = 0
        self._is_admitted = False
        self._namespace_deadline: float | None = None
        self._failed_controls = 0
        # How far the latest failed control got.
        self._control_stage = Stage.UNKNOWN
        self._peers_listed_at = -math.inf
        self._suspect_peers: set[str] = set()
        # The suspects on which no test Pod starts.
        self._stuck_peers: set[str] = set()
        self._waiting_pair: PodPair | None = None
        # The nodes that have passed every check except DNS, which failed without them too.
        self.blocked_by_dns: set[str] = set()
        # What each node's latest test could not show, through no fault of that node.
        self._gaps: dict[str, list[Notice]] = {}
        self._wait_reasons: dict[str, str] = {}
        # An expansion records here each node's latest result, which is None if it has passed, and
        # the nodes that have failed in an earlier run.
        self.results: dict[str, DeployError | None] = {}
        self.earlier_failures: set[str] = set()

    def test_nodes(
        self, names: Sequence[str], clock: Clock, optional: Container[str] = ()
    ) -> dict[str, DeployError | None]:
        """Test the nodes concurrently, sleeping on ``clock``, and return each one's result."""
        tests = {name: self.test_node(name, is_optional=name in optional) for name in names}
        return run_tasks(tests, clock, MAX_CONCURRENT_TESTS)

    def test_node(self, name: str, is_optional: bool = False) -> NodeTest:
        """Test one node. An inconclusive result has ``retry`` set if a later test may differ.

        After too many failed controls, an optional test ends once it has got as far as they did.
        """
        while self._active_tests >= MAX_CONCURRENT_TESTS:
            yield NEXT_TURN
        self._active_tests += 1
        deadline = math.inf
        try:
            while True:
                try:
                    return (yield from self._test_once(name, is_optional))
                except (StoppedError, LockedError):
                    raise
                except ExpandError as error:
                    deadline = min(deadline, self._clock.monotonic() + RETRY_TIMEOUT_S)
                    if not error.retry or self._clock.monotonic() >= deadline:
                        return _build_inconclusive(name, [error.summary], error.retry, error.hint)
                    self._set_wait_reason(name, error.message)
                yield RETRY_INTERVAL_S
        finally:
            self._active_tests -= 1

    def _test_once(self, name: str, is_optional: bool) -> NodeTest:
        self._gaps[name] = []
        self.blocked_by_dns.discard(name)
        status = yield from self.routes.check(name, partial(self._set_wait_reason, name))
        self._wait_reasons.pop(name, None)
        if status.missing:
            problem = describe_missing(name, status.missing)
            return _build_failure(name, [problem], self.routes.build_hint(name))
        if not status.has_responded and name in self._joining:
            # An inconclusive result would put it in service with routes that nobody has seen.
            return _build_failure(name, [UNKNOWN_ROUTES], Hint(MINION_HINT))
        self._record_route_gaps(name, status)
        result = yield from self._test_with_pods(name, is_optional)
        if result is None or is_node_at_fault(result):
            self._failed_controls = 0
        if result is None:
            self._peers.add(name)
        if result is None and not status.has_responded:
            return _build_inconclusive(name, [UNKNOWN_ROUTES], retry=True)
        return result

    def start_peer(self, name: str) -> Task[None]:
        """Start the likely peer's Pod for the next test, which then has only one Pod to wait for.

        This only saves time. The caller must finally call ``delete_waiting_pair``.
        """
        self.delete_waiting_pair()
        try:
            # The test makes its own choice, which may differ once the node's subnet is known.
            remote, local = Peers(self._kube.nodes(), self._suspect_peers).choose(name)
            peer = next(iter([*remote, *local]), None)
            if peer is None or (yield from self._wait_for_admission(name)):
                return
            self._waiting_pair = PodPair(self._kube, self._id, name, peer, self._clock.monotonic())
            self._waiting_pair.start_on_peer(self._select_image(peer))
        except (StoppedError, LockedError):
            raise
        except ExpandError as error:
            log.debug("cannot start the peer's test Pod for %s: %s", name, error.summary)

    def delete_waiting_pair(self) -> None:
        """Delete what ``start_peer`` has created, unless a test has taken it."""
        if self._waiting_pair:
            self._waiting_pair.delete()
            self._waiting_pair = None

    def describe_wait(self, name: str) -> str:
        """Say what the node's running test is waiting for. This makes no request."""
        return self._wait_reasons.get(name, "waiting for the test Pods")

    def _set_wait_reason(self, name: str, reason: str) -> None:
        self._wait_reasons[name] = describe_problems([to_notice(reason)])

    def describe_pass(self, name: str) -> str:
        return "Pod test passed in part" if self._gaps[name] else "Pod test passed"

    def announce_passed(
        self, progress: Progress, results: Mapping[str, DeployError | None]
    ) -> None:
        names_by_outcome: dict[str, list[str]] = {}
        for name, error in results.items():
            if error is None:
                names_by_outcome.setdefault(self.describe_pass(name), []).append(name)
        for outcome, names in names_by_outcome.items():
            progress("", "probe", f"{outcome} on {format_first_names(names)}")

    def list_gaps(self) -> list[Notice]:
        """Return what the tests could not show, with one entry for all nodes that share a cause."""
        names_by_gap: dict[Notice, list[str]] = {}
        for name, gaps in self._gaps.items():
            for gap in gaps:
                names_by_gap.setdefault(gap, []).append(name)
        return [
            gap.prepend(f"the Pod traffic of {format_first_names(names)}: ")
            for gap, names in names_by_gap.items()
        ]

    def clean_up(self, clock: Clock) -> None:
        """Delete the objects that failed requests have left behind, once all tests have ended.

        While etcd's membership changes, a deletion can fail halfway, and a creation that has timed
        out can still take effect.
        """
        if not self._is_admitted:
            return
        query = {"labelSelector": f"{pods.OWNER_LABEL}={self._id}"}
        wait = Wait("the test Pods to be deleted", CLEANUP_TIMEOUT_S)
        try:
            retry_until(wait, partial(pods.delete_objects, self._kube, query), clock)
        except (UnreachableError, ConflictError, DeadlineError) as error:
            # The Pods stop by themselves, and a later run deletes them.
            log.warning("cannot delete the test Pods: %s", error.summary)

    @cached_property
    def _peers(self) -> Peers:
        self._peers_listed_at = self._clock.monotonic()
        return Peers(self._kube.nodes(), self._suspect_peers)

    def start_new_round(self) -> None:
        """Make the next test list the Nodes again, and run even if controls have failed."""
        self._failed_controls = 0
        vars(self).pop("_peers", None)

    def _choose_peers(self, name: str) -> tuple[list[str], list[str]]:
        # The cached list only gains nodes that pass the test, which needs a peer. So if it is
        # empty, list the Nodes again, but not for every node of a large batch.
        now = self._clock.monotonic()
        if self._peers.is_empty and now - self._peers_listed_at >= MAX_CACHE_AGE_S:
            del self._peers
        if self._peers.has_subnets:
            # The Nodes may have been listed before Calico started on this one.
            self._peers.subnets[name] = get_calico_subnet(self._kube.node(name) or {})
        return self._peers.choose(name)

    def _record_route_gaps(self, name: str, status: RouteStatus) -> None:
        if status.unchecked_reason:
            message = f"routes are unchecked, because {status.unchecked_reason}"
            self._gaps[name].append(Notice("pod-routes-unchecked", message))
        if status.isolated and status.reaches_any_peer:
            self._record_unreachable_peers(name, status.isolated)

    def _record_unreachable_peers(self, name: str, peers: Sequence[str]) -> None:
        self._suspect_peers.update(peers)
        message = (
            f"it cannot reach {format_first_names(peers)}, which other nodes fail to reach too"
        )
        gap = Notice(UNREACHABLE_PEER_CODE, message, peers[0] if len(peers) == 1 else None)
        if gap not in self._gaps[name]:
            self._gaps[name].append(gap)

    def _test_with_pods(self, name: str, is_optional: bool) -> NodeTest:
        remote, local = self._choose_peers(name)
        peers = [*remote, *local][:2]
        if not peers:
            return DeployError(
                "the Pod test needs a second node that is Ready and schedulable",
                code="probe-no-client-node",
                node=name,
                hint=Hint(
                    "check the other nodes; on the bootstrap node: ",
                    Command("kubectl describe nodes"),
                ),
                retry=True,
            )
        if rejection := (yield from self._wait_for_admission(name)):
            return rejection
        if is_optional and self._failed_controls >= MAX_FAILED_CONTROLS:
            with self._run_pair(name, peers[0]) as pair:
                goal = self._control_stage
                yield from self._watch([pair], STALL_TIMEOUT_S, lambda: pair.stage >= goal)
            if pair.stage == Stage.PASSED:
                return None
            if pair.stage >= goal:
                reason = "it was cut short, because it keeps failing between other nodes"
                return _build_inconclusive(name, [reason], retry=True)
        error = yield from self._test_with_peers(name, peers)
        if error is None or is_node_at_fault(error):
            return error
        return (yield from self._test_with_other_peers(name, peers, error))

    def _test_with_other_peers(
        self, name: str, peers: Sequence[str], error: DeployError
    ) -> NodeTest:
        """A control with a broken peer hides a broken node, and so does one that needs a tunnel."""
        remote, local = self._choose_peers(name)
        others = local if len(local) > 1 else [*local, *remote]
        others = [peer for peer in others if peer not in self._stuck_peers][:2]
        if not others or set(others) == set(peers):
            return error
        second_error = yield from self._test_with_peers(name, others)
        has_failed = second_error and is_node_at_fault(second_error)
        has_skipped_tunnel = remote and set(remote).isdisjoint(others)
        return error if has_skipped_tunnel and not has_failed else second_error

    def _wait_for_admission(self, name: str) -> NodeTest:
        """Set up the namespace. The test is inconclusive if the API does not accept a test Pod."""
        kube = self._kube
        if self._namespace_deadline is None:
            timeout = 0.0
            if kube.namespace(pods.NAMESPACE) is None:
                kube.create("/api/v1/namespaces", pods.NAMESPACE_MANIFEST)
                timeout = NAMESPACE_TIMEOUT_S
            elif self._deletes_leftovers:
                pods.delete_objects(kube)
            self._namespace_deadline = self._clock.monotonic() + timeout
        while not self._is_admitted:
            pod = pods.build_pod({"name": "dry-run"}, name, self._select_image(name), {})
            try:
                kube.request("POST", pods.PODS_PATH, pod, {"dryRun": "All"})
                self._is_admitted = True
            except UnreachableError as error:
                if error.retry:
                    raise
                if self._clock.monotonic() >= self._namespace_deadline:
                    # MetalK8s's deployment may have killed the controller manager.
                    retry = "serviceaccount" in error.message
                    return _build_inconclusive(name, [error.summary], retry, error.hint)
                yield FAST_POLL_INTERVAL_S
        return None

    def _test_with_peers(self, name: str, peers: Sequence[str]) -> NodeTest:
        self.blocked_by_dns.discard(name)
        with self._run_pair(name, peers[0]) as first:
            yield from self._watch([first], STALL_TIMEOUT_S, lambda: bool(first.obstacles))
            if first.stage == Stage.PASSED:
                return None
            if name in first.full and self._serves_pods(name):
                return _build_inconclusive(name, [first.obstacles[name]], retry=False)

            # The control of a single peer stays on that peer, so it must also reach another host.
            node_kubelet = self._locate_kubelet(name) if len(peers) == 1 else ""
            with (
                self._run_pair(name, peers[-1]) as second,
                self._run_pair(peers[0], peers[-1], node_kubelet) as control,
            ):
                pairs = [first, second]
                yield from self._watch([*pairs, control], STALL_TIMEOUT_S)
                if not _fails_without_node(pairs, control):
                    yield from self._watch(pairs, GRACE_PERIOD_S)
                best = max(pairs, key=lambda pair: pair.stage)
                other = second if best is first else first
                if other.peer != best.peer and other.stage < best.stage:
                    error = yield from self._judge_other_pair(other, best, control)
                    if error:
                        return error
                if best.stage == Stage.PASSED:
                    return None
                if not _fails_without_node(pairs, control):
                    return _blame_node(best, control, self._suggest_tunnel(best))
                self._record_failed_control(best, control)
                self._stuck_peers |= set(peers) - first.started - second.started - control.started
                advice = [self._suggest_tunnel(best), _suggest_policy()]
                return _build_inconclusive(
                    name,
                    _describe_both(best, control),
                    retry=name not in best.obstacles,
                    hint=join_hints(advice) if control.stage >= Stage.TRAFFIC else None,
                )

    def _serves_pods(self, name: str) -> bool:
        """Return whether workloads run on the node, which shows more than a test Pod would."""
        workloads = select_pods_to_evict(self._kube.list_cached_pods(name))
        return any((pod.get("status") or {}).get("phase") == "Running" for pod in workloads)

    def _record_failed_control(self, pair: PodPair, control: PodPair) -> None:
        self._failed_controls += 1
        self._control_stage = control.stage
        if control.stage in (Stage.UNKNOWN, Stage.TRAFFIC):
            self._suspect_peers.add(control.peer)
        if control.stage != Stage.UNKNOWN:
            self._suspect_peers.add(control.node)
        if control.stage == pair.stage == Stage.DNS:
            self.blocked_by_dns.add(pair.node)

    def _judge_other_pair(self, pair: PodPair, best: PodPair, control: PodPair) -> NodeTest:
        """Account for the pair that got less far. One working peer says nothing about another."""
        if best.stage == Stage.PASSED and not pair.obstacles:
            # The first pair to pass has ended the wait for all of them.
            yield from self._watch([pair, control], STALL_TIMEOUT_S)
            if control.stage > pair.stage:
                yield from self._watch([pair], GRACE_PERIOD_S)
        tunnel_hint = self._suggest_tunnel(pair)
        if pair.stage == Stage.TRAFFIC and control.stage > Stage.TRAFFIC:
            return _blame_node(pair, control, tunnel_hint)
        if tunnel_hint and not self._peers.are_apart(best.node, best.peer):
            # The pair that works needs no tunnel, and the control may fail for lack of one too.
            self._suspect_peers.add(pair.peer)
            return _build_inconclusive(pair.node, _describe_both(pair, control), False, tunnel_hint)
        if pair.stage == control.stage == Stage.TRAFFIC:
            self._record_unreachable_peers(pair.node, [pair.peer])
        elif pair.stage < best.stage:
            self._gaps[pair.node].append(Notice("pod-pair-untested", _describe(pair)))
        return None

    def _suggest_tunnel(self, pair: PodPair) -> str:
        """Return advice if the pair's traffic fails between two subnets, or else ""."""
        if pair.stage != Stage.TRAFFIC or not self._peers.are_apart(pair.node, pair.peer):
            return ""
        ends = (f"{name} ({self._peers.subnets[name]})" for name in (pair.node, pair.peer))
        return f"allow IP-in-IP (IP protocol 4) between {' and '.join(ends)}"

    def _locate_kubelet(self, name: str) -> str:
        address = get_internal_ip(self._kube.node(name) or {})
        return join_host_port(address or name, KUBELET_PORT)

    @contextmanager
    def _run_pair(self, node: str, peer: str, external_target: str = "") -> Iterator[PodPair]:
        waiting = self._take_waiting_pair(node, peer)
        pair = waiting or PodPair(self._kube, self._id, node, peer, self._clock.monotonic())
        try:
            if not waiting:
                pair.start_on_peer(self._select_image(peer))
            pair.start_on_node(self._select_image(node), self._clock.monotonic(), external_target)
            yield pair
        finally:
            pair.delete()

    def _take_waiting_pair(self, node: str, peer: str) -> PodPair | None:
        """Return the pair from ``start_peer`` if it is the right one and usable, or delete it."""
        pair = self._waiting_pair
        if pair and (pair.node, pair.peer) == (node, peer):
            is_recent = self._clock.monotonic() - pair.created_at < pods.MAX_PEER_AGE_S
            if is_recent and pair.is_peer_usable():
                self._waiting_pair = None
                return pair
        self.delete_waiting_pair()
        return None

    def _watch(
        self, pairs: Sequence[PodPair], timeout: float, is_over: Callable[[], bool] = bool
    ) -> Task[None]:
        """Poll until a pair passes, none can run, or none makes progress for ``timeout``."""
        best_progress = -1
        deadline = 0.0
        first = pairs[0]
        explained_stage = None
        while True:
            now = self._clock.monotonic()
            for pair in pairs:
                pair.refresh()
            stages = [pair.stage for pair in pairs]
            if sum(stages) > best_progress:
                best_progress = sum(stages)
                deadline = now + timeout
            is_blocked = all(pair.obstacles.keys() == {pair.node, pair.peer} for pair in pairs)
            if Stage.PASSED in stages or is_blocked or is_over():
                return
            is_overdue = now >= first.created_at + EXPLAIN_AFTER_S
            if is_overdue and first.stage != explained_stage:
                explained_stage = first.stage
                has_started = first.stage > Stage.START
                failure = None if has_started or first.obstacles else first.read_start_failure()
                self._set_wait_reason(
                    first.node, ": ".join(filter(None, [_describe(first), failure]))
                )
            if now >= deadline:
                recent = [pair for pair in pairs if now < pair.created_at + START_TIMEOUT_S]
                if not any(pair.is_starting() for pair in recent):
                    return
                deadline = now + EVENT_POLL_INTERVAL_S
            yield POLL_INTERVAL_S if is_overdue else FAST_POLL_INTERVAL_S


def _fails_without_node(pairs: Sequence[PodPair], control: PodPair) -> bool:
    """Return whether other nodes have the symptom of the node's pairs, which alone excuses it."""
    stage = max(pair.stage for pair in pairs)
    if stage != Stage.START:
        return stage == Stage.UNKNOWN or control.stage <= stage
    # Starting takes no second node, so each Pod on a peer is a control of its own.
    if any(pair.started for pair in (*pairs, control)):
        return False
    is_obstructed = any(pair.node in pair.obstacles for pair in pairs)
    return any((pair.peer in pair.obstacles) == is_obstructed for pair in pairs)


def _blame_node(pair: PodPair, control: PodPair, tunnel_hint: str) -> DeployError:
    name = pair.node
    problems = [_describe(pair)]
    if control.stage > pair.stage:
        problems = [f"{_describe(pair)}, although that works on {_name_nodes(control)}"]
    list_pods = Command(
        f"kubectl get pods --namespace=kube-system --field-selector=spec.nodeName={name}"
    )
    hint = Hint(
        f"{tunnel_hint}; if that is allowed, " if tunnel_hint else "", NETWORK_HINT, list_pods
    )
    if pair.stage == Stage.START:
        if name not in pair.obstacles and (failure := pair.read_start_failure()):
            problems.append(failure)
        hint = Hint(START_HINT)
    return _build_failure(name, problems, hint)


def _suggest_policy() -> str:
    return (
        f"if a network policy denies traffic by default, allow TCP {pods.PORT} between the Pods of"
        f" the namespace {pods.NAMESPACE}, and their DNS queries; see 'The Pod test' in"
        f" {locate_document('docs/health.md')}. Otherwise"
        " check the logs of kube-proxy and CoreDNS"
    )


def _build_failure(name: str, problems: Sequence[Text | Notice], hint: Hint) -> DeployError:
    return DeployError(
        "the node failed the Pod test",
        code="probe-failed",
        node=name,
        problems=[to_notice(problem) for problem in problems],
        hint=hint,
        log=Hint(Command("journalctl --unit kubelet --unit containerd"), " on the node"),
    )


def _name_nodes(pair: PodPair) -> str:
    return " and ".join(dict.fromkeys([pair.node, pair.peer]))


def _describe(pair: PodPair) -> str:
    symptom = SYMPTOMS[pair.stage].format(node=pair.node, peer=pair.peer, nodes=_name_nodes(pair))
    return "; ".join(pair.obstacles.values()) or symptom


def _describe_both(pair: PodPair, control: PodPair) -> list[str]:
    if control.stage == Stage.PASSED:
        return [_describe(pair)]
    return [_describe(pair), f"the test also fails without this node: {_describe(control)}"]


def _build_inconclusive(
    name: str, reasons: Sequence[Text], retry: bool, hint: Text | None = None
) -> DeployError:
    return DeployError(
        "the Pod test was inconclusive",
        code="probe-inconclusive",
        node=name,
        problems=[to_notice(reason) for reason in reasons],
        hint=hint,
        retry=retry,
    )


class Peers:
    """Chooses a node's peers, in another subnet if there is one, and the ``suspects`` last.

    Calico uses IP-in-IP only between subnets of the workload plane. If that is blocked, a node
    still has all its routes, and reaches the Pods in its own subnet.
    """

    def __init__(self, nodes: Iterable[NodeObject], suspects: Container[str]) -> None:
        self._suspects = suspects
        # The subnet of each peer and tested node, or "" if it is unknown.
        self.subnets: dict[str, str] = {}
        self._names: set[str] = set()
        self._by_subnet: OrderedDict[str, deque[str]] = OrderedDict()
        for node_obj in filter(_can_be_peer, nodes):
            self.subnets[get_name(node_obj)] = get_calico_subnet(node_obj)
            self.add(get_name(node_obj))

    @property
    def is_empty(self) -> bool:
        return not self._names

    @property
    def has_subnets(self) -> bool:
        return any(self._by_subnet)

    def add(self, name: str) -> None:
        if name not in self._names:
            self._names.add(name)
            self._by_subnet.setdefault(self.subnets.get(name, ""), deque()).append(name)

    def are_apart(self, name: str, other: str) -> bool:
        """Return whether two nodes are known to be in different subnets."""
        return _differ(self.subnets.get(name, ""), self.subnets.get(other, ""))

    def choose(self, name: str) -> tuple[list[str], list[str]]:
        """Return up to two peers in other subnets, and up to two of the remaining ones."""
        own = self.subnets.get(name, "")
        remote = self._select(name, lambda: (key for key in self._by_subnet if _differ(own, key)))
        local = self._select(name, lambda: (own, "") if own else self._by_subnet)
        # Peers and subnets take turns, because a node runs only so many Pods.
        for peer in (remote or local)[:1]:
            subnet = self.subnets.get(peer, "")
            if subnet in self._by_subnet:
                self._by_subnet[subnet].rotate(-1)
                self._by_subnet.move_to_end(subnet)
        return remote, local

    def _select(self, name: str, list_subnets: Callable[[], Iterable[str]]) -> list[str]:
        """Go through one subnet after the other, so that a control tends to need no tunnel."""

        def list_peers(is_suspect: bool) -> Iterable[str]:
            peers = chain.from_iterable(self._by_subnet.get(key, ()) for key in list_subnets())
            return (
                each for each in peers if each != name and (each in self._suspects) == is_suspect
            )

        return list(islice(chain(list_peers(is_suspect=False), list_peers(is_suspect=True)), 2))


def _differ(subnet: str, other: str) -> bool:
    return bool(subnet and other) and subnet != other


def _can_be_peer(node_obj: NodeObject) -> bool:
    return health.is_ready(node_obj) and not (
        pod_network.find_scheduling_problems(node_obj)
        or is_cordoned(node_obj)
        or awaits_pod_test(node_obj)
        or any(taint.get("effect") == "NoExecute" for taint in get_taints(node_obj))
    )


class PodTestImages:
    """Selects the image of the test Pods on each node."""

    def __init__(self, cluster: ClusterContext, settings: Settings) -> None:
        self._cluster = cluster
        self._settings = settings
        self._read_pillar = cache(partial(read_master_pillar, cluster.opts))

    def select(self, node: str) -> str:
        if self._settings.probe_image:
            return self._settings.probe_image
        version = self._find_version(node)
        deployment = resolve_deployment(self._cluster, version)
        return deployment.select_test_image(self._cluster, version, node, self._read_pillar)

    def _find_version(self, node: str) -> str:
        if declared := self._settings.nodes.get(node):
            return declared.version
        return get_labels(self._cluster.kube.node(node) or {}).get(VERSION_LABEL, "")
