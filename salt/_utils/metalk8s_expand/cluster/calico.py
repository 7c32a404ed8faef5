"""Find out whether the routes between the nodes' Pods depend on Calico's BGP sessions.

Up to Calico 3.32, BIRD learns them from its peers. From 3.33, Felix derives those of IP-in-IP pools
from the API by default, so a dead peer delays no route, and a closed BGP port withholds none. See
``design/cluster-route-programming/DESIGN.md`` in Calico's repository.
"""

from __future__ import annotations

import logging
import re
from collections.abc import Iterable

from metalk8s_expand.cluster.nodes.pod_routes import Peer
from metalk8s_expand.platform.errors import UnreachableError
from metalk8s_expand.platform.kubernetes.client import Kube
from metalk8s_expand.platform.kubernetes.objects import SYSTEM_NAMESPACE

log = logging.getLogger(__name__)

CONTAINER = "calico-node"
IMAGE_VERSION = re.compile(r":v([0-9]{1,4})\.([0-9]{1,4})\.")
FELIX_ROUTES_SINCE = (3, 33)
BGP_CONFIGURATION = "/apis/crd.projectcalico.org/v1/bgpconfigurations/default"
# These values of its programClusterRoutes give the IP-in-IP pools back to BIRD.
BIRD_SETTINGS = ("Enabled", "EnabledIPIPOnly")


def routes_need_bgp(kube: Kube, peers: Iterable[Peer]) -> bool:
    """Return whether BIRD programs the routes. In a BGP mesh, assume so if in doubt."""
    mesh = [peer for peer in peers if peer.uses_bgp]
    # Calico gives a Node such an address only for the tunnel of an IP-in-IP pool.
    if not any(peer.pod_address for peer in mesh):
        return bool(mesh)
    try:
        if _read_version(kube) < FELIX_ROUTES_SINCE:
            return True
        settings = (kube.get(BGP_CONFIGURATION) or {}).get("spec") or {}
    except UnreachableError as error:
        log.debug("cannot tell what programs Calico's routes: %s", error.summary)
        return True
    return settings.get("programClusterRoutes") in BIRD_SETTINGS


def _read_version(kube: Kube) -> tuple[int, ...]:
    """Return the major and minor version that a new node will run, or nothing if it is unknown."""
    for daemon_set in kube.daemon_sets(SYSTEM_NAMESPACE):
        for container in daemon_set["spec"]["template"]["spec"].get("containers") or ():
            match = IMAGE_VERSION.search(container.get("image", ""))
            if match and container.get("name") == CONTAINER:
                return int(match[1]), int(match[2])
    return ()
