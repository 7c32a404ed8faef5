"""Hold back the requests that would undo a removal.

Any minion can send a request, for example at every boot, so one never overrules an operator.
"""

from __future__ import annotations

from collections.abc import Sequence

from metalk8s_expand.cluster.config.settings import Settings
from metalk8s_expand.cluster.context import ClusterContext
from metalk8s_expand.cluster.hosts import abandoned_hosts
from metalk8s_expand.cluster.nodes.presence import Presence
from metalk8s_expand.operations.expansion.planning.repair_rules import KUBELET_KUBECONFIG
from metalk8s_expand.operations.preflight.hosts import find_missing_files
from metalk8s_expand.platform.errors import UnreachableError
from metalk8s_expand.runs.journal.reader import read_journal, read_removals


def find_holds(cluster: ClusterContext, settings: Settings, names: Sequence[str]) -> dict[str, str]:
    """Return why a request must not add a node now, by name."""
    removals = read_removals(cluster.kube, settings.nodes)
    holds = {name: f"its {removals[name].noun} is unfinished" for name in names if name in removals}
    abandoned = _select_abandoned(cluster, [name for name in names if name not in holds])
    files = {name: [KUBELET_KUBECONFIG] for name in abandoned}
    responses = find_missing_files(cluster, settings, files) if files else {}
    for name, missing in responses.items():
        if isinstance(missing, UnreachableError):
            holds[name] = f"it was removed by force; cannot check its host: {missing.message}"
        elif not missing:
            holds[name] = "it was removed by force, and its host is not blank; reinstall the host"
    return holds


def _select_abandoned(cluster: ClusterContext, names: Sequence[str]) -> list[str]:
    """Return the nodes that were removed by force, and that no run has begun to deploy since."""
    abandoned = [name for name in names if abandoned_hosts.read(cluster, name)]
    record = read_journal(cluster.kube) if abandoned else None
    joining = set(record.joining if record else ())
    return [
        name
        for name in abandoned
        if name not in joining and not Presence(cluster.kube.node(name)).has_role_labels
    ]
