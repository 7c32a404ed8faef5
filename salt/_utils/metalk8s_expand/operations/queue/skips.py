"""Say which requests to drop.

Any minion can send a request, for example at every boot, so one only ever adds a new node.
"""

from __future__ import annotations

from collections.abc import Sequence

from metalk8s_expand.cluster.config.settings import Settings
from metalk8s_expand.cluster.nodes.cordon import is_cordoned_by_deployment
from metalk8s_expand.cluster.nodes.health import is_deployed
from metalk8s_expand.platform.hints import Hint, build_command
from metalk8s_expand.platform.kubernetes.client import Kube
from metalk8s_expand.platform.kubernetes.objects import get_name
from metalk8s_expand.platform.problems import Problem, label_with_node
from metalk8s_expand.runs.journal.reader import read_journal
from metalk8s_expand.runs.unfinished_removals import find_left_out

DEPLOYED_CODE = "node-already-deployed"


def find_skips(kube: Kube, settings: Settings, names: Sequence[str]) -> dict[str, Problem]:
    """Return why a request must not change some of these nodes."""
    record = read_journal(kube)
    node_objects = {get_name(node_obj): node_obj for node_obj in kube.nodes()}
    left_out = find_left_out(record, node_objects, settings.nodes)
    joining = set(record.joining if record else ())
    skips = {}
    for name in names:
        node_obj = node_objects.get(name, {})
        # Its kubelet reports long before a node's first deployment is over.
        is_joining = name in joining and is_cordoned_by_deployment(node_obj)
        if name in left_out:
            skips[name] = left_out[name]
        elif is_deployed(node_obj) and not is_joining:
            message = Hint(
                "it is already deployed, so a request does not change it; see what it needs: ",
                build_command("plan", name),
            )
            skips[name] = label_with_node(DEPLOYED_CODE, name, message)
    return skips
