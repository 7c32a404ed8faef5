"""The advice for a node that is still busy with a job of an interrupted run."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import pytest

from metalk8s_expand.cluster.nodes import roles
from metalk8s_expand.cluster.nodes.spec import NodeSpec
from metalk8s_expand.operations.expansion import workflow
from metalk8s_expand.operations.expansion.planning.plan import NodePlan, Plan


@pytest.mark.parametrize(("role", "may_kill"), [(roles.INFRA, True), (roles.ETCD, False)])
def test_job_that_may_be_adding_an_etcd_member_must_not_be_killed(
    role: str, may_kill: bool
) -> None:
    node = NodeSpec(name="n-1", version="1", roles=(role,), taints=(), address="10.0.0.1")
    run = SimpleNamespace(busy={"n-1": "job 44 (state.sls) on n-1"})
    expansion: Any = SimpleNamespace(run=run, errors={})
    workflow.exclude_busy_nodes(expansion, Plan((NodePlan(node),)))
    hint = str(expansion.errors["n-1"].hint)
    assert ("saltutil.kill_job" in hint) == may_kill
    assert hint.endswith("remove_node n-1")
