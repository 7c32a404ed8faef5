"""The MetalK8s releases, and the names of their SLS.

What a release has is found in its saltenv or on its Nodes, never by its version, so later releases
work too.

Some names are elsewhere. ``deploy_node`` is the entry point of every deployment, and is in
``platform/salt/saltenv.py``. The states inside it are in ``adjustments/known_states.py``. The
conditions of a Node are in ``cluster/health/pod_network.py``.
"""

from __future__ import annotations

from typing import NamedTuple

from metalk8s_expand.cluster.nodes import roles
from metalk8s_expand.platform.messages import Command
from metalk8s_expand.platform.salt.saltenv import SlsLookup, format_saltenv


class Sls(NamedTuple):
    """One of MetalK8s's SLS. No release has renamed one, but some lack one."""

    name: str

    def exists(self, has_sls: SlsLookup, version: str) -> bool:
        return has_sls(self.name, format_saltenv(version))

    def build_command(self, version: str) -> Command:
        return Command(f"salt-run state.orchestrate {self.name} saltenv={format_saltenv(version)}")


# A running SLS with this prefix, such as an upgrade, conflicts with a run.
ORCHESTRATION_PREFIX = "metalk8s.orchestrate."
# A saltenv supports one of these roles only if it has the role's SLS.
OPTIONAL_ROLES = {roles.REGISTRY: Sls("metalk8s.roles.registry")}
API_PROXY = Sls("metalk8s.kubernetes.apiserver-proxy")
# MetalK8s runs this automatically for certificates that are about to expire.
RENEW_CERTS = Sls("metalk8s.orchestrate.certs.renew")
# MetalK8s runs this daily. It only creates Jobs that copy the backups to the masters.
BACKUP_REPLICATION = Sls("metalk8s.orchestrate.backup.replication")
# These update Kubernetes objects that list nodes. Older releases lack the second.
CONTROL_PLANE_INGRESS = Sls("metalk8s.addons.nginx-ingress-control-plane.deployed")
NETWORK_PEERS = Sls("metalk8s.addons.node-problem-detector.deployed.wp-monitor")
# These restart the API servers, so they are only suggested.
CHANGE_INGRESS_ADDRESS = Sls("metalk8s.orchestrate.update-control-plane-ingress-ip")
API_SERVERS = Sls("metalk8s.kubernetes.apiserver.installed")

# Before 134, this passes Rocky Linux off as CentOS.
ROCKY_GRAINS = Sls("metalk8s.node.rocky-linux-grains")
# These install software, but neither start the kubelet nor request certificates. The second needs
# the first. 134 has no M2Crypto.
KUBELET_PACKAGES = Sls("metalk8s.kubernetes.kubelet.installed")
SYSTEM_SETTINGS = Sls("metalk8s.internal.preflight")
M2CRYPTO = Sls("metalk8s.internal.m2crypto")
KUBECTL = Sls("metalk8s.kubectl.installed")
# This has the Jinja macro that names an image.
IMAGE_MACRO = Sls("metalk8s.repo.macro")

# Where the bootstrap node mounts the ISO of a version, with its scripts and examples.
ISO = "/srv/scality/metalk8s-{}"
PROXY_POD = "apiserver-proxy"

# Every patch release of these is supported. This only informs the operator.
SUPPORTED_SERIES = ("128.0", "129.0", "130.0", "131.0", "132.0", "133.0", "134.0")


def is_known_release(version: str) -> bool:
    """Return whether this is a release of a supported series. A pre-release is not."""
    series, _, patch = version.rpartition(".")
    return series in SUPPORTED_SERIES and patch.isdecimal()
