"""Decide which nodes a request reboots, in which order, and what refuses it."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property, partial
from typing import ClassVar

from metalk8s_expand.cluster.config.settings import Settings
from metalk8s_expand.cluster.context import ClusterContext
from metalk8s_expand.cluster.etcd.members import Member
from metalk8s_expand.cluster.hosts import boots, duplicates
from metalk8s_expand.cluster.nodes import cordon, health, roles, termination
from metalk8s_expand.cluster.nodes.manifest import VERSION_LABEL, is_self_registered
from metalk8s_expand.cluster.nodes.node_addresses import get_internal_ip
from metalk8s_expand.cluster.workloads import drain_rules
from metalk8s_expand.cluster.workloads.drain_rules import Owner, format_pod_name, get_workload
from metalk8s_expand.cluster.workloads.loss_rules import Consent, Departure, Loss, describe_losses
from metalk8s_expand.cluster.workloads.prediction import predict_losses
from metalk8s_expand.cluster.workloads.replica_guard import find_budget_problems
from metalk8s_expand.operations.reboot import guards
from metalk8s_expand.operations.reboot.request import MODES, RebootRequest
from metalk8s_expand.platform import errors, messages
from metalk8s_expand.platform.clock import Clock
from metalk8s_expand.platform.kubernetes.objects import NodeObject, get_labels, get_name, get_uid
from metalk8s_expand.platform.messages import Command, Hint, Notice, build_command, label_with_node
from metalk8s_expand.platform.salt.master import get_master_node
from metalk8s_expand.platform.salt.saltenv import format_saltenv
from metalk8s_expand.runs import unfinished
from metalk8s_expand.runs.down_nodes import find_down
from metalk8s_expand.runs.journal.reader import read_journal
from metalk8s_expand.runs.journal.record import NodeBaseline, RebootRecord
from metalk8s_expand.runs.plans import BasePlan, Decision, SavedPlan, build_rejection
from metalk8s_expand.runs.steps import PlannedStep, Step, StepName
from metalk8s_expand.runs.unfinished import UnfinishedByNode

# After this time without progress, the same command asks for new reboots.
REQUEST_LIFETIME_S = 24 * 3600
# The first code that a plan has decides its exit code. Any other is a conflict.
ERROR_CLASSES: Mapping[str, type[errors.ExpandError]] = {
    "sls-not-found": errors.SettingsError,
    "bootstrap-node": errors.ConflictError,
    "reboot-unsafe": errors.QuorumError,
    "minion-unreachable": errors.UnreachableError,
}


@dataclass
class NodeRebootPlan:
    node: NodeObject
    record: RebootRecord
    # Whether an earlier run has ended its boot, as far as the minion tells.
    is_rebooted: bool
    # The boot that the request ends.
    boot_id: str
    # Where the operator's state is. None if there is none.
    saltenv: str | None
    # Those of all its Pods, and of each staying Pod by its name.
    workloads: set[Owner]
    staying: Mapping[str, Owner]
    steps: Sequence[Step] = ()

    @property
    def name(self) -> str:
        return get_name(self.node)

    @property
    def roles(self) -> tuple[str, ...]:
        return roles.parse_roles(get_labels(self.node))

    @property
    def may_run_in_parallel(self) -> bool:
        return not (self.record.has_begun or {roles.MASTER, roles.ETCD}.intersection(self.roles))

    def needs(self, step: StepName) -> bool:
        if self.is_rebooted:
            return step in (StepName.REBOOT, StepName.VERIFY, StepName.UNCORDON, StepName.RECOVER)
        if step is StepName.BASELINE:
            return self.record.baseline in (None, NodeBaseline())
        return step is not StepName.PATCH or bool(self.saltenv)


@dataclass
class RebootPlan(BasePlan):
    request: RebootRequest
    all_nodes: dict[str, NodeObject]
    owners: UnfinishedByNode
    down: UnfinishedByNode
    # As the run stores them, including those of other requests.
    records: dict[str, RebootRecord] = field(default_factory=dict)
    # The selected nodes that have work left, in their order.
    nodes: list[NodeRebootPlan] = field(default_factory=list)
    # Those that an earlier run of the request has finished.
    done: list[str] = field(default_factory=list)
    # Those whose minion is silent. They fail the run, but do not hold up the others.
    unreachable: list[Notice] = field(default_factory=list)
    members: Sequence[Member] | None = None
    losses: list[Loss] = field(default_factory=list)
    refusals: list[Notice] = field(default_factory=list)
    warnings: list[Notice] = field(default_factory=list)
    kind: ClassVar[str] = "reboot"

    @cached_property
    def etcd_nodes(self) -> list[NodeObject]:
        return [each for each in self.all_nodes.values() if roles.has_role(each, roles.ETCD)]

    @property
    def names(self) -> list[str]:
        return sorted([*self.done, *(node.name for node in self.nodes)])

    @property
    def accepted_losses(self) -> list[Loss]:
        return Consent(self.request.options.accept_loss).select_accepted(self.losses)

    @property
    def rejection(self) -> errors.ExpandError | None:
        request, consent = self.request, Consent(self.request.options.accept_loss)
        refused = consent.select_refused(self.losses)
        problems = [*dict.fromkeys(self.refusals), *describe_losses(refused)]
        if not problems:
            return None
        command = request.build_command(
            accept_loss=consent.widen(refused), dry_run=request.options.is_reviewed
        )
        hint = None if self.refusals else Hint("to accept these losses: ", command)
        found = {problem.code for problem in problems}
        error = next((ERROR_CLASSES[k] for k in ERROR_CLASSES if k in found), errors.ConflictError)
        return build_rejection(error, request.selection.single, problems, hint)

    def serialize(self) -> SavedPlan:
        options, warnings = self.request.options, [*self.warnings, *self.unreachable]
        return {
            "nodes": [
                {
                    "node": node.name,
                    "uid": node.record.uid,
                    "boot_id": node.boot_id,
                    "roles": list(node.roles),
                    "steps": [PlannedStep(step, step.purpose).as_dict() for step in node.steps],
                    "staying_pods": sorted(node.staying),
                }
                for node in self.nodes
            ],
            "sls": options.sls,
            "max_parallel": options.max_parallel,
            **{mode: getattr(options, mode) for mode in MODES},
            "accepted_losses": [loss.as_dict() for loss in self.accepted_losses],
            "warnings": messages.serialize_texts(warnings),
            "warning_details": messages.serialize_details(warnings),
        }

    @staticmethod
    def list_decisions(plan: SavedPlan) -> Iterator[Decision]:
        yield Decision("", "the state to apply", str(plan["sls"]))
        yield Decision("", "max_parallel", str(plan["max_parallel"]))
        yield from (Decision("", mode, str(plan[mode])) for mode in MODES)
        for node in plan["nodes"]:
            yield Decision(node["node"], "its reboot", ",".join(node["roles"]))
            for key in ("uid", "boot_id"):
                if node[key] is not None:
                    yield Decision(node["node"], f"its {key}", node[key], is_optional=True)
            if any(step["name"] == StepName.DRAIN for step in node["steps"]):
                yield Decision(node["node"], "its drain")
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
    all_nodes = {get_name(node): node for node in cluster.kube.nodes()}
    journal = read_journal(cluster.kube)
    owners = unfinished.select_open(journal, all_nodes, settings.nodes)
    plan = RebootPlan(request, all_nodes, owners, find_down(cluster.kube, journal))
    plan.records = _select_current(unfinished.check_reboots(journal, all_nodes), clock.now())
    selected = _select_nodes(cluster, settings, plan, clock.now())
    addresses = {name: get_internal_ip(all_nodes[name]) for name in selected}
    duplicates.prefetch_machines(cluster, addresses)
    current = boots.read_boots(cluster.minions(), addresses)
    needed = set(current)
    if request.options.if_needed and not request.options.sls:
        needed = set(boots.read_needs(cluster.minions(), list(current)))
    for name in addresses:
        record, boot = plan.records[name], current.get(name)
        is_rebooted = bool(record.boot_id) and (not boot or boot[:2] != (record.boot_id, False))
        if not boot and not is_rebooted:
            ping = Command(f"salt {name} test.ping")
            reason = Hint("its minion does not run jobs; to test it: ", ping)
            problems = plan.refusals if request.is_named(name) else plan.unreachable
            problems.append(label_with_node("minion-unreachable", name, reason))
        elif name in needed or record.has_begun:
            plan.nodes.append(_plan_node(cluster, plan, name, None if is_rebooted else boot, clock))
            plan.nodes[-1].steps = [each for each in steps if plan.nodes[-1].needs(each.name)]
        else:
            plan.records[name] = replace(record, is_done=True)
            message = "dnf sees no need for a reboot, so it is left alone"
            plan.warnings.append(label_with_node("node-not-rebooted", name, message))
    responsive = {name: addresses[name] for name in current}
    plan.refusals += duplicates.find_duplicates(cluster, responsive).problems

    plan.members = cluster.list_members()
    leaders = {member.name for member in plan.members or () if member.is_leader}
    # A node that is down or drained already comes first, and etcd's leader last.
    plan.nodes.sort(
        key=lambda n: (not n.record.has_begun, not n.may_run_in_parallel, n.name in leaders)
    )
    # The others may only have to wait for a node that comes first.
    if not any(each.is_rebooted or each.name in plan.down for each in plan.nodes):
        workers = [each for each in plan.nodes if each.may_run_in_parallel]
        find = partial(guards.find_cluster_problems, cluster, plan.etcd_nodes)
        for each in [*workers[:1], *(each for each in plan.nodes if not each.may_run_in_parallel)]:
            plan.refusals += find(each.node, plan.down)
    return plan


def _select_current(records: Mapping[str, RebootRecord], now: float) -> dict[str, RebootRecord]:
    """Drop the requests that have expired. Hardware work may take days, and a baseline stays."""
    current = {
        key
        for each in records.values()
        if now - each.since < REQUEST_LIFETIME_S or (each.baseline and "power_off" in each.modes)
        for key in each.requests
    }
    return {
        name: replace(each, requests=keys)
        for name, each in records.items()
        if (keys := tuple(key for key in each.requests if key in current)) or each.baseline
    }


def _select_nodes(
    cluster: ClusterContext, settings: Settings, plan: RebootPlan, now: float
) -> Iterator[str]:
    """Yield the nodes that have work left, each with a record. Say why the others are left out."""
    request, key, options = plan.request, plan.request.key, plan.request.options
    for name in request.resolve(settings, plan.all_nodes):
        node = plan.all_nodes[name]
        if reasons := _explain_exclusion(cluster, plan, node):
            (plan.refusals if request.is_named(name) else plan.warnings).extend(reasons)
            continue
        new = RebootRecord((key,), now, get_uid(node), options.sls or "", options.modes)
        old = plan.records.setdefault(name, new)
        if key not in old.requests:
            plan.records[name] = _join(old, new)
        if plan.records[name].is_done:
            plan.done.append(name)
            message = "an earlier run of this command has finished it, so it is left out"
            plan.warnings.append(label_with_node("node-already-rebooted", name, message))
        else:
            yield name


def _join(old: RebootRecord, new: RebootRecord) -> RebootRecord:
    """A reboot counts for every request that asks for no more than it does."""
    is_enough = new.sls in ("", old.sls) and "power_off" not in set(new.modes) - set(old.modes)
    if old.requests and old.boot_id and not old.is_done and is_enough:
        return replace(old, requests=old.requests + new.requests)
    is_same = (old.sls, old.modes, old.is_done) == (new.sls, new.modes, False)
    keys = old.requests * is_same + new.requests
    ending = "" if old.is_done else old.ending_boot_id
    return replace(new, requests=keys, baseline=old.baseline, ending_boot_id=ending)


def _explain_exclusion(cluster: ClusterContext, plan: RebootPlan, node: NodeObject) -> list[Notice]:
    name = get_name(node)
    if roles.has_role(node, roles.BOOTSTRAP) or name == get_master_node(cluster.opts):
        reason = Hint(
            "it runs this command, so drain, patch and reboot it by hand once no run is active;"
            " then uncordon it, and run: ",
            build_command("health"),
        )
        needs = guards.find_cluster_problems(cluster, plan.etcd_nodes, node, plan.down)
        spare = label_with_node("bootstrap-node-spare", name, "etcd and the API can spare it now")
        return [label_with_node("bootstrap-node", name, reason), *(needs or [spare])]
    if isinstance(owner := plan.owners.get(name), unfinished.UnfinishedRemoval):
        return [unfinished.explain_skip(owner)]
    is_joining = cordon.has_claimed_cordon(node) or cordon.awaits_pod_test(node)
    is_held = is_joining and cordon.is_cordoned(node)
    # Without its roles, a master would pass for a worker.
    is_incomplete = not health.is_deployed(node) or is_self_registered(node)
    if is_held or is_incomplete or termination.is_terminating(node):
        reason = Hint("it is not in service, so it is left out; see: ", build_command("status"))
        return [label_with_node("node-not-in-service", name, reason)]
    return []


def _plan_node(
    cluster: ClusterContext, plan: RebootPlan, name: str, boot: boots.Boot | None, clock: Clock
) -> NodeRebootPlan:
    """``boot`` is None if an earlier run has ended it."""
    is_rebooted, record = boot is None, plan.records[name]
    kube, node, sls = cluster.kube, plan.all_nodes[name], plan.request.options.sls
    saltenvs = ("base", format_saltenv(get_labels(node).get(VERSION_LABEL, "")))
    saltenv = next((each for each in saltenvs if sls and cluster.files.has_sls(sls, each)), None)
    if sls and not saltenv:
        missing = f"the master has no state {sls} in the saltenvs {' and '.join(saltenvs)}"
        if sls.endswith(".sls"):
            missing += f"; write sls={sls.removesuffix('.sls')}, without the file's suffix"
        plan.refusals.append(Notice("sls-not-found", missing))
    pods = [] if is_rebooted else drain_rules.select_pods_to_evict(kube.list_cached_pods(name))
    if is_rebooted:
        message = "an earlier run has told it to shut down, so this one only finishes that"
        plan.warnings.append(label_with_node("node-already-rebooted", name, message))
    others = [each for each in plan.all_nodes.values() if each is not node]
    prediction = predict_losses(kube, [Departure(node, pods, returns=True)], others, clock)
    plan.losses += prediction.losses[name]
    plan.refusals += find_budget_problems(kube, name, prediction.staying)
    staying = {format_pod_name(pod): get_workload(pod) for pod in prediction.staying}
    workloads = set(map(get_workload, pods))
    boot_id = boot.id if boot else record.boot_id
    return NodeRebootPlan(node, record, is_rebooted, boot_id, saltenv, workloads, staying)
