"""Node roles, their labels and taints, and the role combinations that MetalK8s documents."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, field

from metalk8s_expand.platform.kubernetes.objects import NodeObject, TaintData, get_labels

LABEL_PREFIX = "node-role.kubernetes.io/"
BOOTSTRAP = "bootstrap"
MASTER = "master"
ETCD = "etcd"
INFRA = "infra"
NODE = "node"
REGISTRY = "registry"
# These roles exist in every cluster. This project manages their labels and taints.
CORE = (BOOTSTRAP, MASTER, ETCD, INFRA, NODE)
# Only some versions of MetalK8s have these roles. They need no software beyond that of the ``node``
# role: a Kubernetes operator reacts to their label. So they can be added to a deployed node, and a
# label that was set by hand is preserved.
OPTIONAL = (REGISTRY,)
KNOWN = (*CORE, *OPTIONAL)
# Roles that only MetalK8s itself may assign. A node with the label of the ``ca`` role, for example,
# would install a second CA.
INTERNAL = ("ca", "minion")
# The roles that a node in the pillar may have. The bootstrap node is unique and exists before any
# node is added, so its role is not among them.
DECLARABLE = (MASTER, ETCD, INFRA, NODE, *OPTIONAL)
NO_SCHEDULE = "NoSchedule"
EFFECTS = (NO_SCHEDULE, "PreferNoSchedule", "NoExecute")


@dataclass(frozen=True)
class Taint:
    """A Kubernetes taint. Its key and effect together identify it on a Node."""

    key: str
    effect: str = NO_SCHEDULE
    value: str = ""

    def as_dict(self) -> TaintData:
        if self.value:
            return {"key": self.key, "value": self.value, "effect": self.effect}
        return {"key": self.key, "effect": self.effect}


@dataclass(frozen=True)
class Profile:
    """A named set of roles, taints and labels, such as "worker", for nodes in the pillar."""

    name: str
    roles: tuple[str, ...]
    taints: tuple[Taint, ...] = ()
    labels: Mapping[str, str] = field(default_factory=dict)


def format_label_key(role: str) -> str:
    return f"{LABEL_PREFIX}{role}"


def format_label_keys(roles: Iterable[str]) -> tuple[str, ...]:
    return tuple(format_label_key(role) for role in roles)


def build_taints(roles: Iterable[str]) -> tuple[Taint, ...]:
    return tuple(Taint(format_label_key(role)) for role in roles)


def has_role(node_obj: NodeObject, role: str) -> bool:
    return format_label_key(role) in get_labels(node_obj)


def parse_roles(labels: Mapping[str, object]) -> tuple[str, ...]:
    """Return the known roles in a Node's labels, in the order of KNOWN."""
    return tuple(role for role in KNOWN if format_label_key(role) in labels)


def subtract_core_roles(roles: Collection[str], others: Collection[str]) -> tuple[str, ...]:
    """Return the core roles that are in ``roles`` but not in ``others``, in the order of CORE."""
    return tuple(role for role in CORE if role in roles and role not in others)


def is_core_role_key(key: object) -> bool:
    """Other label and taint keys, such as ``node-role.kubernetes.io/gpu``, are the user's."""
    return key in _CORE_KEYS


_CORE_KEYS = frozenset(format_label_keys(CORE))

# A Pod must tolerate every taint of a node, so a profile that combines several kinds of node has
# only the taints of the most permissive kind.
PROFILES: Mapping[str, Profile] = {
    profile.name: profile
    for profile in (
        Profile("control-plane", (MASTER, ETCD), build_taints((MASTER, ETCD))),
        Profile("infra", (INFRA,), build_taints((INFRA,))),
        Profile("worker", (NODE,)),
        # In combination with infra, "worker" only means that the node has no taint. MetalK8s does
        # not give such a node the ``node`` role.
        Profile("worker-infra", (INFRA,)),
        Profile("control-plane-infra", (MASTER, ETCD, INFRA), build_taints((INFRA,))),
        Profile("control-plane-worker", (MASTER, ETCD, NODE)),
        Profile("control-plane-worker-infra", (MASTER, ETCD, INFRA)),
    )
}
