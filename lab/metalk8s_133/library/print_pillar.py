"""Print the pillar that the lab's roles need for one minion, as JSON.

Usage: ``print_pillar.py MINION < NODE_LIST``, under the lab's environment of Salt 3006. The input
is the API's JSON. Like MetalK8s, this knows only the registered Nodes, and not the declaration.
"""

import json
import sys
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parent / "_utils"))

from metalk8s_expand.deployments.standalone import node_pillar
from metalk8s_expand.platform.kubernetes.objects import get_name

CLUSTER = Path("/etc/metalk8s/cluster.json")


def build_pillar(minion, nodes):
    """Return the pillar, which is empty if the minion is not a node of the cluster."""
    cluster = json.loads(CLUSTER.read_text())["metalk8s"]["cluster"]
    hosts = node_pillar.collect_hosts(cluster, (), nodes)
    return node_pillar.build_node_pillar(minion, cluster, hosts, map(get_name, nodes))


if __name__ == "__main__":
    print(json.dumps(build_pillar(sys.argv[1], json.load(sys.stdin)["items"])))
