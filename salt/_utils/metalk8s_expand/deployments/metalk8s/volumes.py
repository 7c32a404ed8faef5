"""Find the Volumes of MetalK8s's storage operator on a node, and explain how to delete them."""

from __future__ import annotations

from collections.abc import Sequence

from metalk8s_expand.cluster.nodes.termination import CLEAR_FINALIZERS
from metalk8s_expand.deployments.interface.departure import ManagedVolumes
from metalk8s_expand.platform.console.names import format_first_names
from metalk8s_expand.platform.errors import UnreachableError
from metalk8s_expand.platform.hints import Command, Hint, chain_commands, join_hints
from metalk8s_expand.platform.kubernetes.api import FORBIDDEN
from metalk8s_expand.platform.kubernetes.client import Kube
from metalk8s_expand.platform.kubernetes.metadata import get_name

STORAGE_VOLUMES = "/apis/storage.metalk8s.scality.com/v1alpha1/volumes"
RESOURCE = "volumes.storage.metalk8s.scality.com"


def list_storage_volumes(kube: Kube) -> dict[str, list[str]]:
    """Return the sorted names of the Volumes, by node.

    A cluster without the operator has none. Raises UnreachableError if the request fails.
    """
    try:
        volumes = kube.list_all(STORAGE_VOLUMES)
    except UnreachableError as error:
        if error.cause == FORBIDDEN:
            permission = f"allow the user of the master's kubeconfig to list {RESOURCE}"
            error.hint = join_hints([permission, error.hint])
        raise
    names: dict[str, list[str]] = {}
    for volume in sorted(volumes, key=get_name):
        spec = volume.get("spec") or {}
        names.setdefault(spec.get("nodeName", ""), []).append(get_name(volume))
    return names


def describe_volumes(node: str, volumes: Sequence[str], keeps_volumes: bool) -> ManagedVolumes:
    """Return these Volumes of a node, with what the operator must know to remove the node."""
    if not volumes:
        return ManagedVolumes()
    names = format_first_names(volumes)
    arguments = " ".join(volumes)
    objects = f"{RESOURCE},persistentvolumes {arguments}"
    orphan_hint = Hint(
        "The storage operator cannot delete a Volume without its Node. After the removal, delete"
        " the claims, and then run on the bootstrap node: ",
        chain_commands(
            Command(f"kubectl delete --wait=false --ignore-not-found {objects}"),
            Command(f"kubectl patch {objects} {CLEAR_FINALIZERS}"),
        ),
    )
    if keeps_volumes:
        orphan_hint = Hint("They work again once the node has rejoined")
    blocker = Hint(
        f"the storage operator has the Volumes {names} on its disks: move their data, then delete"
        " them on the bootstrap node: ",
        Command(f"kubectl delete {RESOURCE} {arguments}"),
        "; or use volumes=True, which keeps the Volumes and their disks as they are. ",
        orphan_hint,
    )
    warning = Hint(f"the Volumes {names} keep referring to {node}. ", orphan_hint)
    return ManagedVolumes(tuple(volumes), blocker, warning)
