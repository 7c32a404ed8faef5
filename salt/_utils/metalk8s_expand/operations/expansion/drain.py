"""The ``drain`` step: move the Pods that a node's new labels or taints displace."""

from __future__ import annotations

from dataclasses import replace
from functools import partial

from metalk8s_expand.cluster.nodes.spec import NodeSpec
from metalk8s_expand.cluster.workloads.loss_rules import Departure
from metalk8s_expand.operations.expansion import cordons
from metalk8s_expand.operations.expansion.operation import (
    RETRY_HINT,
    Expansion,
    ensure_not_terminating,
)
from metalk8s_expand.platform.clock import Task, Wait, retry
from metalk8s_expand.platform.messages import Hint
from metalk8s_expand.runs.drain import Drain


def drain_node(expansion: Expansion, node: NodeSpec) -> Task[str]:
    run = expansion.run
    update = expansion.plans[node.name].update
    assert update is not None, "only an existing Node is drained"
    ensure_not_terminating(expansion, node, "drain")
    yield from cordons.hold(expansion, node.name)
    consent = expansion.plan.consent
    if expansion.options.plan:
        # The drain of another node may have sent an approved workload here.
        losses = expansion.plan.accepted_losses
        consent = consent.limit_to(replace(loss, node=node.name) for loss in losses)
    drain = Drain(
        run,
        Departure(update.before, ()),
        consent,
        expansion.plan.drain_timeout_s,
        Hint("declare its previous labels and taints, and run ", run.build_command(plan=None)),
        lambda: expansion.future_nodes,
        update.displaces,
    )
    summary = yield from drain.evict()
    yield from drain.wait_for_recovery()
    wait = Wait("the API to respond", cordons.WRITE_TIMEOUT_S, hint=RETRY_HINT)
    yield from retry(wait, partial(drain.save, is_finished=True), run.clock)
    return summary
