"""Render the keys and values of the JSON output that programs compare with."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import NamedTuple

from docs.generator.markdown import format_table
from metalk8s_expand.cluster.workloads import blocked_pods, loss_rules, placement
from metalk8s_expand.cluster.workloads.recovery_rules import UnrecoveredWorkloadData
from metalk8s_expand.deployments.cluster_wide.saltenv_inspector import AdjustmentState
from metalk8s_expand.deployments.metalk8s.adjustments.inspection import Adjustment
from metalk8s_expand.operations.replacement.rules import Order
from metalk8s_expand.platform.errors import ErrorData, InvalidFieldData

INTRODUCTION = """\
## JSON

With `--out=json`, every function prints one document. Findings, plans and the entries of
`*_details` list the commands that they suggest in `commands`. The report of a removal lists the
nodes that have left in `removed_nodes`.
"""


class Table(NamedTuple):
    """A closed set of keys or values. A test compares ``meanings`` with ``names``."""

    introduction: str
    column: str
    # As the code defines them.
    names: Iterable[str]
    meanings: Mapping[str, str]


def _format_keys(data: type) -> str:
    *keys, last = (f"`{key}`" for key in data.__annotations__)
    return f"the keys {', '.join(keys)} and {last}"


TABLES = (
    Table(
        "### The error\n\nA result with a non-zero [exit code](errors.md#exit-codes) has an"
        " `error`. In a report, it may be in one of the `nodes` instead.",
        "Key",
        ErrorData.__annotations__,
        {
            "type": "its [class](errors.md#classes)",
            "code": "its stable [code](errors.md#codes)",
            "retcode": "the exit code",
            "retry": "whether the same command may succeed later without any change",
            "cause": "the reason of an [SSH](errors.md#ssh-failures) or"
            " [API failure](errors.md#api-failures), for example",
            "message": "what was attempted, and what went wrong",
            "node": "the node concerned",
            "hint": "what to do next",
            "log": "the log file or command that shows more",
            "commands": "the commands that `message`, `hint` and `log` suggest",
            "job": "the ID of the Salt job that failed",
            "problems": "a message for each problem, or for invalid input a mapping with"
            f" {_format_keys(InvalidFieldData)}",
            "problem_details": "the `code`, `node`, `message` and `commands` of each problem",
            "text": "the whole error, formatted for a terminal",
        },
    ),
    Table(
        "### Losses\n\nA plan and a report list the accepted"
        " [losses](workloads.md#no-loss-without-consent)"
        f" in `accepted_losses`, with {_format_keys(loss_rules.LossData)}. `name` is the narrowest"
        " value of `accept_loss` that covers it. A refusal has the same codes.\n\nThe report's"
        " `unrecovered_workloads` are the disturbed workloads that lack Ready Pods at its end, with"
        f" {_format_keys(UnrecoveredWorkloadData)}.",
        "`code`",
        loss_rules.LossCode,
        {
            "operator-volumes": "a Volume of MetalK8s's storage operator",
            "local-volumes": "any other PersistentVolume that only this node can serve",
            "workload-will-not-return": "a workload that does not come back, or a Job that fails",
            "pods": "a Pod without a controller, an emptyDir or a writable `hostPath`",
            "cluster-needs-node": "the address of the ingress, the last registry node, or a taint",
        },
    ),
    Table(
        "### Blocked Pods\n\nThe dry run and the report of a removal list the Pods that"
        " [block the drain](unblock-drain.md) in `blocked_pods`, with"
        f" {_format_keys(blocked_pods.BlockedPodData)}.",
        "`cause`",
        blocked_pods.Cause,
        {
            "disruption-budget": "a PodDisruptionBudget allows no disruption",
            "overlapping-budgets": "several budgets select the Pod, so Kubernetes never evicts it."
            " The drain fails with exit code 8 as soon as only such Pods remain",
            "webhook-unavailable": "an admission webhook is down",
            "admission-denied": "a webhook or policy rejects the eviction",
            "namespace-terminating": "the Pod is waiting to be deleted with its namespace",
            "api-error": "the request failed for another reason, such as a missing permission",
            "finalizer": "the Pod has stopped, but still has a finalizer",
            "grace-period": "the Pod is still shutting down, or may take longer than the timeout",
            "not-terminated": "the grace period is over, but the kubelet has not ended the Pod",
            "job-running": "its eviction would fail its Job, so the drain lets it finish",
            "replica-not-ready": "an evicted Pod of its workload has no Ready replacement yet",
        },
    ),
    Table(
        "### Unschedulable Pods\n\nThe plan of a removal lists the Pods that no other node can take"
        " in `unschedulable_pods`. This is an estimate: it ignores"
        " Pod affinity, topology spread and host ports, applies anti-affinity only"
        f" within a node, and reads the Pods of at most {placement.MAX_NODES_TO_READ} other nodes"
        " for each node that leaves. Admission is tried with a dry run, only for Kubernetes's own"
        " controllers, and not with [the restricted role](restrict-kubeconfig.md) or after eight"
        " slow or failed attempts. A policy may treat our user differently from a controller.",
        "`cause`",
        placement.CAUSES,
        {
            "node-selector": "no node matches the Pod's node selector or node affinity",
            "taints": "the matching nodes are tainted, cordoned or not Ready",
            "anti-affinity": "the Pod's anti-affinity excludes the matching nodes",
            "resources": "the matching nodes have no room for the Pod's requests",
        },
    ),
    Table(
        "### Order of a replacement\n\n`replace_node` chooses the `order`. The old node's health"
        " does not affect it.",
        "`order`",
        Order,
        {
            "add-first": "the new node has another name and address. If the removal fails, the new"
            " node is in service, and the old one may be partly removed",
            "remove-first": "the name or the address is reused, `force=True` is given, or the old"
            " node's removal has begun. If the addition fails, the cluster has one node fewer until"
            " you repeat the command",
            "add-only": "no old node is left, as in a resumed run",
        },
    ),
    Table(
        "### Adjustments\n\nIn the result of `status`, each of the `saltenvs` has the `adjustments`"
        " to [MetalK8s's deployment](deployment.md). On a standalone master, `saltenvs` is"
        " empty.",
        "Adjustment",
        Adjustment,
        {
            "controller_manager": "the controller managers are not killed",
            "coredns": "CoreDNS restarts at most once per run, instead of once per infra node",
            "etcd_learner": "a new etcd member joins as a learner",
            "uncordon": "a node is uncordoned only after its verification",
        },
    ),
    Table(
        "Each has one of these values.",
        "Value",
        AdjustmentState,
        {
            "applies": "`expand` makes the adjustment",
            "not needed": "this deployment does not cause the disruption",
            "unavailable": "the deployment may cause the disruption, and `expand` cannot avoid it",
            "unknown": "`verbose=True` was not given, or a fault prevented the inspection",
        },
    ),
)


def render_json() -> str:
    parts = [INTRODUCTION]
    for table in TABLES:
        rows = [(f"`{name}`", table.meanings[name]) for name in table.names]
        parts.append(f"{table.introduction}\n\n{format_table((table.column, 'Meaning'), rows)}")
    return "\n".join(parts)
