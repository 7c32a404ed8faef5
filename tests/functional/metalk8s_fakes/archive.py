"""A runner that starts the jobs of ``prepare`` and ``expand``, without their checks of hosts."""

import json
import time
from contextlib import closing, nullcontext
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

from metalk8s_expand.cluster.context import ClusterContext
from metalk8s_expand.deployments.metalk8s.deployment import INSTALLER, TRAITS
from metalk8s_expand.platform.salt.in_process.rendering import StateRenderer
from metalk8s_expand.platform.salt.no_op_states import OVERRIDES_KEY
from metalk8s_expand.platform.salt.orchestration_result import find_problems
from metalk8s_expand.platform.salt.saltenv import DEPLOY_NODE_SLS, PREPARE_NODE_SLS, format_saltenv

FAKES = Path("/run/fakes")
TIMEOUT_S = 120
# An SLS that takes an address from each Service.
CONSUMERS = {"salt-master": "metalk8s.salt.minion.configured", "repositories": "metalk8s.repo"}


def run(declared, registered, **kwargs):
    """Prepare a declared host, and deploy a registered Node of the same kind in both ways."""
    cluster = ClusterContext.from_opts(__opts__)
    settings = cluster.settings()
    host = settings.nodes[declared]
    node = replace(host, name=registered)
    plan = INSTALLER.plan_adjustments(cluster, settings, [host, node], [])
    adjustments = plan.adjustments[node.name]
    states = plan.adjustments[host.name].preparation
    results = {"warnings": [warning.text for warning in plan.warnings]}

    context = SimpleNamespace(cluster=cluster, keep_alive=nullcontext)
    options = INSTALLER.set_up_preparation(context, host, states)
    # Our own states log in to the host.
    ours = [key for key, state in options["states"] if "metalk8s_expand" in " ".join(state)]
    results["preparation"] = _run_job(cluster, host, PREPARE_NODE_SLS, options, ours)

    for name, is_prepared in (("new", False), ("prepared", True)):
        (FAKES / "up").write_text(node.name if is_prepared else "")
        overrides = adjustments.build_overrides(node.name, is_prepared)
        options = {**TRAITS.options, OVERRIDES_KEY: overrides}
        no_ops = adjustments.no_ops + (states.repeated if is_prepared else ())
        results[name] = _run_job(cluster, node, DEPLOY_NODE_SLS, options, no_ops)

    for service, sls in CONSUMERS.items():
        (FAKES / "unready").write_text(service)
        with closing(StateRenderer(dict(__opts__), format_saltenv(node.version), {})) as renderer:
            results[service] = renderer.render(sls, {})[1]
    (FAKES / "unready").write_text("")
    return results


def _run_job(cluster, node, sls, options, no_ops):
    (FAKES / "calls").write_text("")
    jobs = cluster.orchestrations()
    job = jobs.generate_job_id()
    pillar = {"orchestrate": {"node_name": node.name, **options}}
    jobs.start(job, sls, format_saltenv(node.version), pillar, no_ops)
    deadline = time.monotonic() + TIMEOUT_S
    while jobs.result(job) is None:
        assert time.monotonic() < deadline, (FAKES / "calls").read_text()[-500:]
        time.sleep(0.1)
    return {
        "problems": [problem.text for problem in find_problems(jobs.result(job))],
        "calls": list(map(json.loads, (FAKES / "calls").read_text().splitlines())),
    }
