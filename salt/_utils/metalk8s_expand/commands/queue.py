"""Implement the runner functions ``request`` and ``work``."""

from __future__ import annotations

from collections.abc import Sequence

from metalk8s_expand.commands.context import CommandContext, Result
from metalk8s_expand.commands.expand import Expand
from metalk8s_expand.commands.lifecycle import run_and_report
from metalk8s_expand.operations.expansion.planning.plan import SelectPlan
from metalk8s_expand.operations.expansion.request import ExpandOptions, ExpandRequest
from metalk8s_expand.operations.queue.store import submit_request
from metalk8s_expand.operations.queue.worker import QueueWorker, render_requests


def request(ctx: CommandContext, node: object, retry: object) -> Result:
    return submit_request(ctx.cluster.kube, ctx.settings, node, retry is True, ctx.clock)


def work(ctx: CommandContext) -> Result:
    def expand(names: Sequence[str], wait_s: float, select_plan: SelectPlan) -> Result:
        options = ExpandOptions(skip_failed=True, wait_s=wait_s)
        return run_and_report(ctx, Expand(ExpandRequest.parse(names), options, select_plan))

    kube, leases = ctx.cluster.kube, ctx.cluster.leases()
    result = QueueWorker(kube, leases, ctx.settings, expand, ctx.clock).process()
    return ctx.render(lambda _: render_requests(result), result.as_dict())
