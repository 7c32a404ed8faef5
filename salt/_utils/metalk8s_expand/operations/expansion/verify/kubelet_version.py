"""Check that a deployment has installed the kubelet of its saltenv.

Its states can succeed without doing so, for example if they have no packages for the host's grains.
"""

from __future__ import annotations

import re

from metalk8s_expand.cluster.nodes import health
from metalk8s_expand.cluster.nodes.spec import NodeSpec
from metalk8s_expand.operations.expansion.installers import get_installer
from metalk8s_expand.operations.expansion.operation import Expansion
from metalk8s_expand.operations.expansion.verify import pod_verification
from metalk8s_expand.platform.clock import Task, Wait, poll_problems
from metalk8s_expand.platform.errors import DeployError
from metalk8s_expand.platform.hints import Command, Hint
from metalk8s_expand.platform.problems import Problem, to_problem
from metalk8s_expand.platform.salt.saltenv import format_saltenv
from metalk8s_expand.platform.sanitize import sanitize

# A restarted kubelet updates its Node within ten seconds.
REPORT_TIMEOUT_S = 20.0


def verify(expansion: Expansion, node: NodeSpec) -> Task[None]:
    """Raise DeployError if the Node keeps reporting another version."""
    run = expansion.run
    expected = get_installer(run.cluster, node).read_kubelet_version(run.cluster, node.version)
    if not expected:
        return

    def find_problems() -> list[Problem]:
        node_obj = run.cluster.kube.node(node.name)
        actual = health.get_kubelet_version(node_obj or {}) or "unknown"
        if _parse_release(actual) == _parse_release(expected):
            return []
        message = f"its kubelet is {actual}, but {format_saltenv(node.version)} has {expected}"
        return [to_problem(sanitize(message))]

    replacement = pod_verification.build_replacement_command(expansion)
    wait = Wait(
        "the node to run the kubelet of its saltenv",
        REPORT_TIMEOUT_S,
        error=DeployError,
        code="wrong-kubelet-version",
        hint=Hint(
            "remove any other kubelet, version lock or os grain; to list them, run as root on the"
            " host: ",
            Command("type -a kubelet; dnf versionlock list; cat /etc/salt/grains"),
            "; then deploy the node again: ",
            node.command(redeploy=True, probe=expansion.options.probe),
            Hint("; then finish the replacement: ", replacement) if replacement else "",
        ),
    )
    try:
        yield from poll_problems(wait, find_problems, run.clock)
    except DeployError:
        run.journal.redeployment_checked(node.name, has_passed=False)
        # Without this mark, which probe=False omits, the kubelet suggests an interrupted upgrade.
        yield from pod_verification.mark_pending(expansion, node.name)
        raise


def _parse_release(version: str) -> list[str]:
    """Return the major, minor and patch number, without any prefix or build suffix."""
    return re.findall(r"\d+", version)[:3]
