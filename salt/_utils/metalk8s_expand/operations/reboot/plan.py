"""Decide which nodes a request reboots, in which order, and what refuses it."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property
from typing import ClassVar

from metalk8s_expand.cluster.config.arguments import is_glob
from metalk8s_expand.cluster.config.settings import Settings
from metalk8s_expand.cluster.context import ClusterContext
from metalk8s_expand.cluster.etcd import quorum
from metalk8s_expand.cluster.etcd.client import Etcd
from metalk8s_expand.cluster.etcd.members import Member, find_by_node
from metalk8s_expand.cluster.hosts import boots, duplicates
from metalk8s_expand.cluster.nodes import cordon, health, roles, termination
from metalk8s_expand.cluster.nodes.manifest import VERSION_LABEL, is_self_registered
from metalk8s_expand.cluster.nodes.node_addresses import collect_node_addresses, get_internal_ip
from metalk8s_expand.cluster.workloads import staying_pods
from metalk8s_expand.cluster.workloads.drain_rules import format_pod_name
from metalk8s_expand.cluster.workloads.loss_rules import Consent, Loss, describe_losses
from metalk8s_expand.deployments.health import verification
from metalk8s_expand.operations.reboot.request import RebootRequest
from metalk8s_expand.platform.clock import Clock
from metalk8s_expand.platform.errors import (
    ConflictError,
    ExpandError,
    QuorumError,
    SettingsError,
    UnreachableError,
)
from metalk8s_expand.platform.kubernetes.objects import NodeObject, get_labels, get_name, get_uid
from metalk8s_expand.platform.messages import (
    Command,
    Hint,
    Problem,
    Text,
    build_command,
    label_with_node,
    serialize_details,
    serialize_texts,
    to_problem,
)
from metalk8s_expand.platform.salt.master import get_master_node
from metalk8s_expand.platform.salt.saltenv import format_saltenv
from metalk8s_expand.runs import leadership
from metalk8s_expand.runs.context import RunContext
from metalk8s_expand.runs.journal.reader import read_journal
from metalk8s_expand.runs.journal.record import RebootRecord
from metalk8s_expand.runs.plans import BasePlan, Decision, SavedPlan, build_rejection
from metalk8s_expand.runs.steps import PlannedStep, Step, select_steps
from metalk8s_expand.runs.unfinished_removals import Removals, select_open

MemberFinder = Callable[[Sequence[Member]], Member | None]

# After this time without progress, the same command asks for new reboots.
REQUEST_LIFETIME_S = 24 * 3600
# The first code that a plan has decides its exit code. Any other is a conflict.
ERROR_CLASSES: Mapping[str, type[ExpandError]] = {
    "sls-not-found": SettingsError,
    "reboot-unsafe": QuorumError,
    "minion-unreachable": UnreachableError,
}


@dataclass
class NodeRebootPlan:
    node: NodeObject
    # From an earlier run that has asked the host to reboot.
    record: RebootRecord | None
    # Whether that request has had its effect, as far as the minion tells.
    is_rebooted: bool
    # Where the operator's state is. None if there is none.
    saltenv: str | None
    staying: Sequence[str] = ()
    steps: Sequence[PlannedStep] = ()

    @property
    def name(self) -> str:
        return get_name(self.node)

    @property
    def roles(self) -> tuple[str, ...]:
        return roles.parse_roles(get_labels(self.node))

    @property
    def may_run_in_parallel(self) -> bool:
        return not (self.record or {roles.MASTER, roles.ETCD}.intersection(self.roles))


@dataclass
class RebootPlan(BasePlan):
    request: RebootRequest
    all_nodes: dict[str, NodeObject]
    removals: Removals
    # The records that still count, including those of other requests.
    records: dict[str, RebootRecord]
    members: Sequence[Member] | None = None
    # In their order.
    nodes: list[NodeRebootPlan] = field(default_factory=list)
    # The selected nodes that an earlier run of the request has finished.
    done: list[str] = field(default_factory=list)
    losses: list[Loss] = field(default_factory=list)
    refusals: list[Problem] = field(default_factory=list)
    warnings: list[Problem] = field(default_factory=list)
    kind: ClassVar[str] = "reboot"

    @property
    def names(self) -> list[str]:
        return sorted([*self.done, *(node.name for node in self.nodes)])

    @cached_property
    def etcd_nodes(self) -> list[NodeObject]:
        """The Nodes through which to reach etcd. Each check still asks etcd for its members."""
        return [node for node in self.all_nodes.values() if roles.has_role(node, roles.ETCD)]

    @property
    def terms(self) -> object:
        return [self.request.key, self.request.options.max_parallel]

    @property
    def consent(self) -> Consent:
        return Consent(self.request.options.accept_loss)

    @property
    def accepted_losses(self) -> list[Loss]:
        return self.consent.select_accepted(self.losses)

    @property
    def rejection(self) -> ExpandError | None:
        request, refused = self.request, self.consent.select_refused(self.losses)
        problems = [*self.refusals, *describe_losses(refused)]
        if not problems:
            return None
        hint = None
        if not self.refusals:
            is_reviewed = request.options.dry_run or bool(request.options.plan)
            command = request.build_command(
                accept_loss=self.consent.widen(refused), dry_run=is_reviewed
            )
            hint = Hint("a reboot ends these Pods for good; to accept that: ", command)
        codes = {problem.code for problem in problems}
        error = next(
            (ERROR_CLASSES[each] for each in ERROR_CLASSES if each in codes), ConflictError
        )
        return build_rejection(
            request.preview_command, error, str(request.selection), problems, hint
        )

    def serialize(self) -> SavedPlan:
        return {
            "nodes": [
                {
                    "node": node.name,
                    "roles": list(node.roles),
                    "steps": [step.as_dict() for step in node.steps],
                    "staying_pods": list(node.staying),
                }
                for node in self.nodes
            ],
            "sls": self.request.options.sls,
            "max_parallel": self.request.options.max_parallel,
            "accepted_losses": [loss.as_dict() for loss in self.accepted_losses],
            "warnings": serialize_texts(self.warnings),
            "warning_details": serialize_details(self.warnings),
        }

    @staticmethod
    def list_decisions(plan: SavedPlan) -> Iterator[Decision]:
        yield Decision("", "the state to apply", str(plan["sls"]))
        yield Decision("", "max_parallel", str(plan["max_parallel"]))
        for node in plan["nodes"]:
            yield Decision(node["node"], "its reboot", ",".join(node["roles"]))
            for pod in node["staying_pods"]:
                # The drains of a begun plan move Pods to the later nodes.
                yield Decision(node["node"], f"stopping {pod}", may_lapse=True, may_arise=True)


def plan_reboots(
    cluster: ClusterContext,
    settings: Settings,
    request: RebootRequest,
    steps: Sequence[Step],
    clock: Clock,
) -> RebootPlan:
    kube = cluster.kube
    all_nodes = {get_name(node): node for node in kube.nodes()}
    journal = read_journal(kube)
    records = _select_current(journal.reboots if journal else {}, all_nodes, clock.now())
    plan = RebootPlan(request, all_nodes, select_open(journal, all_nodes, settings.nodes), records)
    selected = list(_select_nodes(cluster, settings, plan))
    addresses = {get_name(node): get_internal_ip(node) for node in selected}
    duplicates.prefetch_machines(cluster, addresses)
    boot_ids = boots.read_boot_ids(cluster.minions(), addresses)
    for node in selected:
        plan.nodes.append(_plan_node(cluster, plan, node, boot_ids.get(get_name(node)), clock))
        plan.nodes[-1].steps = select_steps(steps, plan.nodes[-1])
    responsive = {name: addresses[name] for name in boot_ids}
    plan.refusals += duplicates.find_duplicates(cluster, responsive).problems

    plan.members = cluster.list_members()
    leaders = {member.name for member in plan.members or () if member.is_leader}
    plan.nodes.sort(
        key=lambda each: (
            # A node that is down or drained already comes first, and etcd's leader last.
            not each.record,
            not each.may_run_in_parallel,
            not cordon.is_cordoned_by_us(each.node),
            each.name in leaders,
        )
    )
    # The others may only have to wait for a host that is still booting.
    if not any(each.is_rebooted for each in plan.nodes):
        workers = [each for each in plan.nodes if each.may_run_in_parallel]
        for each in [*workers[:1], *(each for each in plan.nodes if not each.may_run_in_parallel)]:
            plan.refusals += find_cluster_problems(cluster, plan, each.node)
    return plan


def _select_current(
    records: Mapping[str, RebootRecord], nodes: Mapping[str, NodeObject], now: float
) -> dict[str, RebootRecord]:
    recent = {
        key
        for each in records.values()
        if now - each.since < REQUEST_LIFETIME_S
        for key in each.requests
    }
    return {
        name: each
        for name, each in records.items()
        if name in nodes and get_uid(nodes[name]) == each.uid and recent.intersection(each.requests)
    }


def _select_nodes(
    cluster: ClusterContext, settings: Settings, plan: RebootPlan
) -> Iterator[NodeObject]:
    """Yield the nodes that have work left, and record why the others are left out."""
    request = plan.request
    selection = request.selection
    named = {each for each in selection.nodes or () if not is_glob(each)}
    for name in request.resolve(settings, plan.all_nodes):
        node, record = plan.all_nodes[name], plan.records.get(name)
        if reason := _explain_exclusion(cluster, plan, node):
            (plan.refusals if name in named else plan.warnings).append(reason)
        elif record and request.key in record.requests and record.is_done:
            plan.done.append(name)
            message = "an earlier run of this command has rebooted it, so it is left out"
            plan.warnings.append(label_with_node("node-already-rebooted", name, message))
        else:
            if record and request.key not in record.requests:
                # Another command finishes a reboot, too, unless it has more to apply.
                is_held = cordon.is_cordoned_by_us(node) and not record.is_done
                plan.records[name] = replace(record, requests=(*record.requests, request.key))
                if not is_held or request.options.sls not in (None, record.sls):
                    del plan.records[name]
            yield node


def _explain_exclusion(
    cluster: ClusterContext, plan: RebootPlan, node: NodeObject
) -> Problem | None:
    name = get_name(node)
    reason: Text
    if roles.has_role(node, roles.BOOTSTRAP) or name == get_master_node(cluster.opts):
        reason = Hint(
            "it runs this command, so reboot it by hand once no run is active: patch it, run"
            " reboot there, and when it is back: ",
            build_command("health"),
        )
        return label_with_node("bootstrap-node", name, reason)
    if name in plan.removals:
        reason = Hint("its removal has begun, so it is left out; ", plan.removals[name].advice)
        return label_with_node("node-leaving", name, reason)
    is_joining = cordon.has_claimed_cordon(node) or cordon.awaits_pod_test(node)
    is_held = is_joining and cordon.is_cordoned(node)
    # Without its roles, a master would pass for a worker.
    is_incomplete = not health.is_deployed(node) or is_self_registered(node)
    if is_held or is_incomplete or termination.is_terminating(node):
        reason = Hint("it is not in service, so it is left out; see: ", build_command("status"))
        return label_with_node("node-not-in-service", name, reason)
    return None


def _plan_node(
    cluster: ClusterContext, plan: RebootPlan, node: NodeObject, boot_id: str | None, clock: Clock
) -> NodeRebootPlan:
    name, sls = get_name(node), plan.request.options.sls
    record = plan.records.get(name)
    saltenvs = ("base", format_saltenv(get_labels(node).get(VERSION_LABEL, "")))
    saltenv = next((each for each in saltenvs if sls and cluster.files.has_sls(sls, each)), None)
    node_plan = NodeRebootPlan(node, record, bool(record and record.boot_id != boot_id), saltenv)
    pods = cluster.kube.list_cached_pods(name)
    if record and node_plan.is_rebooted:
        plan.losses += staying_pods.find_unrestarted(name, pods, record.containers)
        pods = []
        message = "an earlier run has told it to reboot, so this one only finishes that"
        plan.warnings.append(label_with_node("node-already-rebooted", name, message))
    elif boot_id is None:
        reason = Hint(
            "its minion does not run jobs; to test it: ", Command(f"salt {name} test.ping")
        )
        plan.refusals.append(label_with_node("minion-unreachable", name, reason))
    if sls and not saltenv:
        missing = f"the master has no state {sls} in the saltenvs {' and '.join(saltenvs)}"
        if (problem := Problem("sls-not-found", missing)) not in plan.refusals:
            plan.refusals.append(problem)
    split = staying_pods.split_pods(cluster.kube, node, pods, list(plan.all_nodes.values()), clock)
    plan.losses += split.losses
    for problem in staying_pods.find_budget_problems(cluster.kube, split.staying):
        plan.warnings.append(label_with_node(problem.code, name, Hint("it would wait: ", problem)))
    node_plan.staying = sorted(map(format_pod_name, split.staying))
    return node_plan


def connect_to_etcd(
    cluster: ClusterContext, plan: RebootPlan, node: NodeObject
) -> tuple[Etcd, MemberFinder]:
    addresses = collect_node_addresses({}, [*plan.etcd_nodes, node])
    etcd = cluster.connect_etcd(plan.etcd_nodes)
    if etcd is None:
        raise QuorumError("no reachable etcd member is known", code="etcd-unreachable")
    return etcd, lambda members: find_by_node(members, get_name(node), addresses)


def find_cluster_problems(
    cluster: ClusterContext, plan: RebootPlan, node: NodeObject, run: RunContext | None = None
) -> list[Problem]:
    """Return why the cluster cannot do without this node.

    With a ``run``, an etcd leader is also asked to step down, and is a problem until it has.
    """
    name = get_name(node)
    etcd, find_member = connect_to_etcd(cluster, plan, node)
    members = etcd.members()
    problems = quorum.find_steady_state_problems(members)
    if member := find_member(members):
        problems += quorum.find_restart_problems(members, member)
    if bool(member) != roles.has_role(node, roles.ETCD):
        mismatch = "an etcd member, but not that role" if member else "the etcd role, but no member"
        problems.append(to_problem(f"it has {mismatch}"))
    if roles.has_role(node, roles.MASTER):
        masters = cluster.kube.nodes(roles.format_label_key(roles.MASTER))
        others = [each for each in masters if get_name(each) != name and health.is_ready(each)]
        if not any(verification.serves_as_master(cluster, each) for each in others):
            problems.append(to_problem("no other API server is ready"))
    if run and member and member.is_leader and not problems:
        problems += leadership.request_transfer(run, etcd, members, member, ()).reasons
    return [label_with_node("reboot-unsafe", name, Hint(problem)) for problem in problems]
