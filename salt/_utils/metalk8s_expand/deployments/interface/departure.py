"""The data that a removal and the deployments exchange about a departing node."""

from __future__ import annotations

from dataclasses import dataclass
from enum import Enum, auto

from metalk8s_expand.cluster.workloads.loss_rules import Loss
from metalk8s_expand.platform.kubernetes.objects import NodeObject
from metalk8s_expand.platform.messages import Notice


class Outcome(Enum):
    """What becomes of a departing node's name."""

    REMOVED = auto()
    SAME_HOST = auto()
    NEW_HOST = auto()


@dataclass(frozen=True)
class DepartingNode:
    """A node that is being removed, as it was found during planning."""

    name: str
    node_obj: NodeObject | None
    # Its addresses, except those that another Node's kubelet now reports.
    released_addresses: frozenset[str]
    # Whether its host is abandoned or already reset, so that no Pod can run there.
    host_is_gone: bool


@dataclass(frozen=True)
class AddOnInventory:
    """What the cluster's add-ons keep on a departing node."""

    # The storage operator's Volumes. Their PersistentVolumes have the same names.
    volumes: tuple[str, ...] = ()
    # What else the cluster needs from the node.
    losses: tuple[Loss, ...] = ()
    # The names of the image registry's archives on the node, as far as they could be listed.
    archives: tuple[str, ...] = ()
    warnings: tuple[Notice, ...] = ()
    # The warnings that leave work to the operator once the node is removed.
    follow_up: tuple[Notice, ...] = ()


@dataclass(frozen=True)
class HostFiles:
    """What a deployment may have written on a host, beyond the files of Kubernetes."""

    # The prefixes of the paths that it writes before it gives the minion a name.
    early_paths: tuple[str, ...] = ()
    # A description of each secret that it stores on a master.
    master_secrets: tuple[str, ...] = ()
