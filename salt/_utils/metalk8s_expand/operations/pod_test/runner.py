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
from collections import defaultdict
from collections.abc import Callable, Container, Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import cache, partial

from metalk8s_expand.cluster.config.settings import Settings
from metalk8s_expand.cluster.context import ClusterContext
from metalk8s_expand.cluster.nodes.manifest import VERSION_LABEL
from metalk8s_expand.cluster.nodes.node_addresses import get_internal_ip
from metalk8s_expand.cluster.workloads.drain_rules import select_pods_to_evict
from metalk8s_expand.deployments.resolver import resolve_deployment
from metalk8s_expand.operations.pod_test import pods, routes
from metalk8s_expand.operations.pod_test.peers import Peers
from metalk8s_expand.operations.pod_test.pods import PodPair, Stage
from metalk8s_expand.platform import errors
from metalk8s_expand.platform.clock import NEXT_TURN, Clock, Task, Wait, retry_until
from metalk8s_expand.platform.console.formatting import format_first_names
from metalk8s_expand.platform.errors import DeployError
from metalk8s_expand.platform.kubernetes.objects import KUBELET_PORT, get_labels
from metalk8s_expand.platform.messages import Command, Hint, Notice, Text, to_notice
from metalk8s_expand.platform.parsing.addresses import join_host_port
from metalk8s_expand.platform.salt.pillar import read_master_pillar
from metalk8s_expand.runs.output.progress import Progress
from metalk8s_expand.runs.scheduler import run_tasks

log = logging.getLogger(__name__)

# A healthy pair passes within this time. The maintenance window waits for it, so it is polled fast.
HEALTHY_S = 10.0
FAST_POLL_INTERVAL_S = 0.1
POLL_INTERVAL_S = 0.5
# How long the Pods may go without passing another check.
STALL_TIMEOUT_S = 30.0
# The same, if the node would then fail. The cluster may only just have recovered, and CoreDNS
# caches a negative response for 30 seconds.
GRACE_PERIOD_S = 45.0
# How long Pods may take to start on a busy host, unless their kubelet reports a failure.
START_TIMEOUT_S = 120.0
EVENT_POLL_INTERVAL_S = 5.0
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

UNREACHABLE_PEER_CODE = "pod-peer-unreachable"
START_HINT = "repair the node's container runtime, its network Pod or its access to the registry"
NETWORK_HINT = (
    "check that the host forwards IP packets, that no other host has its address, that no firewall"
    " drops Pod traffic, and that kube-proxy is running"
)
POLICY_HINT = (
    f"if a network policy denies traffic by default, allow TCP {pods.PORT} and DNS for the Pods of"
    f" the namespace {pods.NAMESPACE}"
)

# Returns None if the node has passed. An inconclusive result has ``retry`` set if a later test may
# differ.
NodeTest = Task[DeployError | None]


def is_node_at_fault(error: DeployError | None) -> bool:
    return error is not None and error.code == "probe-failed"


class PodTest:
    """Tests the nodes of one command.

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
        self._select_image = select_image
        self._clock = clock
        self._deletes_leftovers = deletes_leftovers
        self._id = secrets.token_hex(5)
        self._peers = Peers(cluster.kube, clock)
        self._active_tests = 0
        # None until the namespace has been set up.
        self._namespace_deadline: float | None = None
        self._waiting_pair: PodPair | None = None
        # How far each control got, since the last conclusive test.
        self._failed_controls: list[Stage] = []
        # What each node's latest test could not show, through no fault of that node.
        self._gaps: dict[str, list[Notice]] = {}
        self.routes = routes.RouteCheck(cluster, clock, joining)
        # The nodes that have passed every check except DNS, which failed without them too.
        self.blocked_by_dns: set[str] = set()
        # Why a node's test is taking long.
        self.wait_reasons: dict[str, str] = {}
        # An expansion records here each node's latest result, and who has failed in an earlier run.
        self.results: dict[str, DeployError | None] = {}
        self.earlier_failures: set[str] = set()

    def test_nodes(
        self, names: Sequence[str], clock: Clock, optional: Container[str] = ()
    ) -> dict[str, DeployError | None]:
        tests = {name: self.test_node(name, is_optional=name in optional) for name in names}
        return run_tasks(tests, clock, MAX_CONCURRENT_TESTS)

    def test_node(self, name: str, is_optional: bool) -> NodeTest:
        """If many controls have failed, an optional test ends at the check that stopped them."""
        while self._active_tests >= MAX_CONCURRENT_TESTS:
            yield NEXT_TURN
        self._active_tests += 1
        deadline = math.inf
        try:
            while True:
                try:
                    return (yield from self._test_once(name, is_optional))
                except (errors.StoppedError, errors.LockedError):
                    raise
                except errors.ExpandError as error:
                    deadline = min(deadline, self._clock.monotonic() + RETRY_TIMEOUT_S)
                    if not error.retry or self._clock.monotonic() >= deadline:
                        # MetalK8s's deployment may have killed the controller manager.
                        retry = error.retry or "serviceaccount" in error.message
                        return _excuse(name, [error.summary], retry, error.hint)
                    self.wait_reasons[name] = error.message
                yield RETRY_INTERVAL_S
        finally:
            self._active_tests -= 1

    def start_peer(self, name: str) -> Task[None]:
        """Start the likely peer's Pod for the next test, which then has only one Pod to wait for.

        This only saves time. The caller must finally call ``delete_waiting_pair``.
        """
        self.delete_waiting_pair()
        # The test makes its own choice, from the Nodes as they are by then.
        peers = Peers(self._kube, self._clock)
        peers.suspects = self._peers.suspects
        try:
            for peer in peers.choose(name)[:1]:
                yield from self._set_up_namespace()
                pair = PodPair(self._kube, self._id, name, peer, self._clock.monotonic())
                self._waiting_pair = pair
                pair.start_on_peer(self._select_image(peer))
        except (errors.StoppedError, errors.LockedError):
            raise
        except errors.ExpandError as error:
            log.debug("cannot start the peer's test Pod for %s: %s", name, error.summary)

    def delete_waiting_pair(self) -> None:
        if self._waiting_pair:
            self._waiting_pair.delete()
            self._waiting_pair = None

    def start_new_round(self) -> None:
        """Make the next test list the Nodes again, and run in full even if controls have failed."""
        self._failed_controls.clear()
        self._peers.forget_nodes()

    def announce_passed(
        self, progress: Progress, results: Mapping[str, DeployError | None]
    ) -> None:
        if names := [name for name, error in results.items() if error is None]:
            progress("", "probe", f"Pod test passed on {format_first_names(names)}")

    def list_gaps(self) -> list[Notice]:
        """Return what the tests could not show, with one entry for all nodes that share a cause."""
        names_by_gap = defaultdict(list)
        for name, gaps in self._gaps.items():
            for gap in dict.fromkeys(gaps):
                names_by_gap[gap].append(name)
        return [
            gap.prepend(f"the Pod traffic of {format_first_names(names)}: ")
            for gap, names in names_by_gap.items()
        ]

    def clean_up(self, clock: Clock) -> None:
        """Delete the objects that failed requests have left behind, once all tests have ended.

        While etcd's membership changes, a deletion can fail halfway, and a creation that has timed
        out can still take effect.
        """
        if self._namespace_deadline is None:
            return
        query = {"labelSelector": f"{pods.OWNER_LABEL}={self._id}"}
        wait = Wait("the test Pods to be deleted", CLEANUP_TIMEOUT_S)
        try:
            retry_until(wait, partial(pods.delete_objects, self._kube, query), clock)
        except (errors.UnreachableError, errors.ConflictError, errors.DeadlineError) as error:
            # The Pods stop by themselves, and a later run deletes them.
            log.warning("cannot delete the test Pods: %s", error.summary)

    def _test_once(self, name: str, is_optional: bool) -> NodeTest:
        self._gaps[name] = []
        self.blocked_by_dns.discard(name)
        status = yield from self.routes.check(name, partial(self.wait_reasons.__setitem__, name))
        self.wait_reasons.pop(name, None)
        if status.missing:
            problem = routes.describe_missing(name, status.missing)
            return _blame(name, [problem], self.routes.advice)
        if not status.has_responded and name in self.routes.joining:
            # An inconclusive result would put it in service with routes that nobody has seen.
            return _blame(name, [routes.UNKNOWN], "start its minion or reduce its host's load")
        if status.unchecked_reason:
            message = f"routes are unchecked, because {status.unchecked_reason}"
            self._gaps[name].append(Notice("pod-routes-unchecked", message))
        if status.isolated and status.reaches_any_peer:
            self._record_unreachable(name, status.isolated)

        error = yield from self._test_pods(name, is_optional)
        if error is None or is_node_at_fault(error):
            self._failed_controls.clear()
        if error:
            return error
        self._peers.add(name)
        return None if status.has_responded else _excuse(name, [routes.UNKNOWN], retry=True)

    def _test_pods(self, name: str, is_optional: bool) -> NodeTest:
        peers = self._peers.choose(name)
        if not peers:
            message = "the Pod test needs a second node that is Ready and schedulable"
            hint = Hint("check the other nodes: ", Command("kubectl describe nodes"))
            code = "probe-no-client-node"
            return DeployError(message, code=code, node=name, hint=hint, retry=True)
        yield from self._set_up_namespace()
        if is_optional and len(self._failed_controls) >= MAX_FAILED_CONTROLS:
            goal = self._failed_controls[-1]
            with self._run_pair(name, peers[0]) as pair:
                yield from self._watch([pair], lambda: pair.stage >= goal)
            if pair.stage >= goal:
                error = _excuse(name, ["it keeps failing between other nodes"], retry=True)
                return None if pair.stage == Stage.PASSED else error

        first = yield from self._run_trial(name, peers)
        if first is None or is_node_at_fault(first):
            return first
        # A control with a broken peer hides a broken node, and so does one that needs a tunnel.
        others = self._peers.choose(name, is_second_opinion=True)
        if not others or set(others) == set(peers):
            return first
        second = yield from self._run_trial(name, others)
        is_remote = partial(self._peers.are_apart, name)
        has_skipped_tunnel = any(map(is_remote, peers)) and not any(map(is_remote, others))
        return first if has_skipped_tunnel and not is_node_at_fault(second) else second

    def _run_trial(self, name: str, peers: Sequence[str]) -> NodeTest:
        """Run one pair of Pods. If it does not pass, add one with the other peer, and a control."""
        self.blocked_by_dns.discard(name)
        with self._run_pair(name, peers[0]) as first:
            yield from self._watch([first], lambda: first.has_ended)
            if first.stage == Stage.PASSED:
                return None
            if first.node_pod.lacks_room and self._serves_pods(name):
                return _excuse(name, [first.describe()], retry=False)
            # The control of a single peer stays on that peer, so it must also reach another host.
            kubelet = self._locate_kubelet(name) if len(peers) == 1 else ""
            with (
                self._run_pair(name, peers[-1]) as second,
                self._run_pair(peers[0], peers[-1], kubelet) as control,
            ):
                pairs = [first, second]
                yield from self._watch(
                    [*pairs, control],
                    is_over=lambda: _has_passed(*_rank(pairs)),
                    would_fail=lambda: bool(_find_faulty_pair(*_rank(pairs), control)),
                )
                return self._judge(*_rank(pairs), control)

    def _judge(self, best: PodPair, worst: PodPair, control: PodPair) -> DeployError | None:
        name, peers = best.node, self._peers
        if pair := _find_faulty_pair(best, worst, control):
            hint = START_HINT if pair.stage == Stage.START else NETWORK_HINT
            return _blame(name, _compare(pair, control), self._suggest_tunnel(pair) or hint)
        if worst.peer != best.peer and worst.stage < best.stage:
            if (tunnel := self._suggest_tunnel(worst)) and not peers.are_apart(name, best.peer):
                # The pair that works needs no tunnel, and the control may fail for lack of one too.
                peers.suspects.add(worst.peer)
                return _excuse(name, _compare(worst, control), False, tunnel)
            if worst.stage == control.stage == Stage.TRAFFIC:
                self._record_unreachable(name, [worst.peer])
            else:
                self._gaps[name].append(Notice("pod-pair-untested", worst.describe()))
        if best.stage == Stage.PASSED:
            return None
        self._record_failed_control(best, worst, control)
        policy = POLICY_HINT if control.stage >= Stage.TRAFFIC else None
        retry = not best.node_pod.obstacle
        return _excuse(name, _compare(best, control), retry, self._suggest_tunnel(best) or policy)

    def _record_failed_control(self, best: PodPair, worst: PodPair, control: PodPair) -> None:
        self._failed_controls.append(control.stage)
        if control.stage in (Stage.UNKNOWN, Stage.TRAFFIC):
            self._peers.suspects.add(control.peer)
        if control.stage != Stage.UNKNOWN:
            self._peers.suspects.add(control.node)
        self._peers.stuck |= {control.node, control.peer} - _list_started(best, worst, control)
        if control.stage == best.stage == Stage.DNS:
            self.blocked_by_dns.add(best.node)

    def _record_unreachable(self, name: str, peers: Sequence[str]) -> None:
        self._peers.suspects.update(peers)
        message = f"it cannot reach {format_first_names(peers)}, and neither can other nodes"
        peer = peers[0] if len(peers) == 1 else None
        self._gaps[name].append(Notice(UNREACHABLE_PEER_CODE, message, peer))

    def _suggest_tunnel(self, pair: PodPair) -> str:
        """Return advice if the pair's traffic fails between two subnets, or else ""."""
        if pair.stage != Stage.TRAFFIC or not self._peers.are_apart(pair.node, pair.peer):
            return ""
        ends = (f"{name} ({self._peers.subnets[name]})" for name in (pair.node, pair.peer))
        return f"allow Pod traffic and IP-in-IP (IP protocol 4) between {' and '.join(ends)}"

    def _serves_pods(self, name: str) -> bool:
        """Return whether workloads run on the node, which shows more than a test Pod would."""
        workloads = select_pods_to_evict(self._kube.list_cached_pods(name))
        return any((pod.get("status") or {}).get("phase") == "Running" for pod in workloads)

    def _locate_kubelet(self, name: str) -> str:
        return join_host_port(get_internal_ip(self._kube.node(name) or {}) or name, KUBELET_PORT)

    def _set_up_namespace(self) -> Task[None]:
        kube, clock = self._kube, self._clock
        if self._namespace_deadline is None:
            is_new = kube.namespace(pods.NAMESPACE) is None
            if is_new:
                kube.create("/api/v1/namespaces", pods.NAMESPACE_MANIFEST)
            elif self._deletes_leftovers:
                pods.delete_objects(kube)
            self._namespace_deadline = clock.monotonic() + (NAMESPACE_TIMEOUT_S if is_new else 0)
        while clock.monotonic() < self._namespace_deadline and not kube.get(pods.ACCOUNT_PATH):
            yield FAST_POLL_INTERVAL_S

    @contextmanager
    def _run_pair(self, node: str, peer: str, external_target: str = "") -> Iterator[PodPair]:
        pair, now = self._waiting_pair, self._clock.monotonic()
        try:
            if pair and (pair.node, pair.peer) == (node, peer) and pair.is_peer_usable(now):
                self._waiting_pair = None
            else:
                self.delete_waiting_pair()
                pair = PodPair(self._kube, self._id, node, peer, now)
                pair.start_on_peer(self._select_image(peer))
            pair.start_on_node(self._select_image(node), self._clock.monotonic(), external_target)
            yield pair
        finally:
            if pair:
                pair.delete()

    def _watch(
        self,
        pairs: Sequence[PodPair],
        is_over: Callable[[], bool],
        would_fail: Callable[[], bool] = bool,
    ) -> Task[None]:
        """Poll until the result is known, no Pod can run, or the Pods stop making progress."""
        first, all_pods = pairs[0], [pod for pair in pairs for pod in pair.pods]
        best_progress, progressed_at, reported_stage = -1, 0.0, None
        while True:
            now = self._clock.monotonic()
            # A control that has passed stays evidence, even if its Pods are evicted afterwards.
            for pod in [pod for pair in pairs if pair.stage != Stage.PASSED for pod in pair.pods]:
                pod.refresh(self._kube)
            if is_over() or all(pod.obstacle for pod in all_pods):
                return
            if (progress := sum(pair.stage for pair in pairs)) > best_progress:
                best_progress, progressed_at = progress, now
            is_overdue = now >= first.created_at + HEALTHY_S
            if is_overdue and first.stage != reported_stage:
                reported_stage = first.stage
                self.wait_reasons[first.node] = first.describe()
            if now - progressed_at >= (GRACE_PERIOD_S if would_fail() else STALL_TIMEOUT_S):
                recent = [pair for pair in pairs if now < pair.created_at + START_TIMEOUT_S]
                if not any(pair.is_starting() for pair in recent):
                    return
                progressed_at += EVENT_POLL_INTERVAL_S
            yield POLL_INTERVAL_S if is_overdue else FAST_POLL_INTERVAL_S


def _rank(pairs: Sequence[PodPair]) -> tuple[PodPair, PodPair]:
    best, worst = sorted(pairs, key=lambda pair: -pair.stage)
    return best, worst


def _has_passed(best: PodPair, worst: PodPair) -> bool:
    return best.stage == Stage.PASSED and (worst.peer == best.peer or worst.has_ended)


def _list_started(*pairs: PodPair) -> set[str]:
    return {pod.node for pair in pairs for pod in pair.pods if pod.has_started}


def _find_faulty_pair(best: PodPair, worst: PodPair, control: PodPair) -> PodPair | None:
    """Return the node's pair that has a symptom which the other nodes do not have."""
    # One working peer says nothing about another.
    if worst.peer != best.peer and worst.stage == Stage.TRAFFIC < min(best.stage, control.stage):
        return worst
    return None if best.stage == Stage.PASSED or _fails_without_node(best, worst, control) else best


def _fails_without_node(best: PodPair, worst: PodPair, control: PodPair) -> bool:
    if best.stage != Stage.START:
        return best.stage == Stage.UNKNOWN or control.stage <= best.stage
    # Starting takes no second node, so each Pod on a peer is a control of its own.
    if _list_started(best, worst, control):
        return False
    is_obstructed = bool(best.node_pod.obstacle or worst.node_pod.obstacle)
    return any(bool(pair.peer_pod.obstacle) == is_obstructed for pair in (best, worst))


def _compare(pair: PodPair, control: PodPair) -> list[str]:
    return [pair.describe(), f"without this node: {control.describe()}"]


def _blame(name: str, problems: Sequence[str | Notice], advice: str) -> DeployError:
    return DeployError(
        "the node failed the Pod test",
        code="probe-failed",
        node=name,
        problems=list(map(to_notice, problems)),
        hint=f"{advice}, then run the same command again",
        log=Hint(Command("journalctl --unit kubelet --unit containerd"), " on the node"),
    )


def _excuse(
    name: str, reasons: Sequence[Text], retry: bool, hint: Text | None = None
) -> DeployError:
    return DeployError(
        "the Pod test was inconclusive",
        code="probe-inconclusive",
        node=name,
        problems=list(map(to_notice, reasons)),
        hint=hint,
        retry=retry,
    )


class PodTestImages:
    def __init__(self, cluster: ClusterContext, settings: Settings) -> None:
        self._cluster = cluster
        self._settings = settings
        self._read_pillar = cache(partial(read_master_pillar, cluster.opts))

    def select(self, node: str) -> str:
        if self._settings.probe_image:
            return self._settings.probe_image
        if declared := self._settings.nodes.get(node):
            version = declared.version
        else:
            version = get_labels(self._cluster.kube.node(node) or {}).get(VERSION_LABEL, "")
        deployment = resolve_deployment(self._cluster, version)
        return deployment.select_test_image(self._cluster, version, node, self._read_pillar)
