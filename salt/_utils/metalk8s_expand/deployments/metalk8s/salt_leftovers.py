"""Clear what an earlier attempt or release has left on a host, and would break its deployment."""

from __future__ import annotations

import json

from metalk8s_expand.cluster.config.settings import Settings
from metalk8s_expand.cluster.hosts import roster
from metalk8s_expand.cluster.nodes.spec import NodeSpec
from metalk8s_expand.deployments.metalk8s import releases
from metalk8s_expand.platform.errors import DeployError
from metalk8s_expand.platform.problems import to_problem
from metalk8s_expand.platform.remote import reset_host
from metalk8s_expand.platform.sanitize import sanitize
from metalk8s_expand.runs.context import RunContext

# The time limit for all waits of the script. A background upgrade of Salt may take half of it.
MAX_WAIT_S = 240
SCRIPT_TIMEOUT_S = MAX_WAIT_S + reset_host.SERVICE_STOP_TIMEOUT_S + reset_host.COMMAND_TIMEOUT_S


def clear(run: RunContext, settings: Settings, node: NodeSpec) -> None:
    """Run ``reset_host.clear_salt_leftovers`` over SSH. Raise DeployError if that fails."""
    request = {
        "mode": "clear",
        "node": node.name,
        "seconds": MAX_WAIT_S,
        "keeps_os_grains": releases.ROCKY_GRAINS.exists(run.cluster.files.has_sls, node.version),
    }
    [target] = roster.build_ssh_targets([node], roster.build_settings(run.cluster.opts, settings))
    ssh = run.cluster.ssh()
    run.lock.check()
    with run.keep_alive():
        result = ssh.run_script(target, reset_host, json.dumps(request), SCRIPT_TIMEOUT_S)
    response = result.require({"failed": [str], "refused": str})
    if failure := response["refused"] or "; ".join(response["failed"]):
        raise DeployError(
            "cannot clear what Salt has left on the host",
            code="salt-leftovers-not-cleared",
            node=node.name,
            problems=[to_problem(sanitize(failure))],
            hint="fix that on the host, and run the same command again",
        )
