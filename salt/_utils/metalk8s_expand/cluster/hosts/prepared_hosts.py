"""Record which hosts are prepared, with one file for each in the master's cache.

A prepared host has no Node, may be powered off, and looks like a former node to the master. Its
record is written before the host is changed, completed last, and deleted when its deployment
starts. A host whose record is lost is deployed like one whose first deployment failed.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from typing import Any

from metalk8s_expand.cluster.context import ClusterContext
from metalk8s_expand.cluster.hosts import undeclared_nodes
from metalk8s_expand.cluster.nodes.health import is_deployed
from metalk8s_expand.cluster.nodes.presence import Preparation
from metalk8s_expand.cluster.nodes.spec import NodeSpec
from metalk8s_expand.platform.errors import DeployError
from metalk8s_expand.platform.kubernetes.objects import NodeObject, get_name
from metalk8s_expand.platform.messages import Hint, Notice, build_command, label_with_node
from metalk8s_expand.platform.salt import cache
from metalk8s_expand.platform.salt.fingerprint import compute_fingerprint

KIND: cache.RecordKind = "prepared-hosts"


def list_names(cluster: ClusterContext) -> set[str]:
    """Return the names of the hosts that have a record, whether it is complete or not."""
    return cache.list_records(cluster.opts, KIND)


def has_record(cluster: ClusterContext, name: str) -> bool:
    return cache.locate_record(cluster.opts, KIND, name).exists()


def read(
    cluster: ClusterContext,
    node_objects: Mapping[str, NodeObject],
    names: Iterable[str] | None = None,
    removed: str = "",
) -> dict[str, Preparation]:
    """Return the preparations of the named hosts, or of all. No host is contacted.

    The node ``removed`` is about to lose its minion key, which voids its preparation.
    """
    recorded = list_names(cluster)
    if names is not None:
        recorded.intersection_update(names)
    waiting = sorted(name for name in recorded if not is_deployed(node_objects.get(name) or {}))
    if not waiting:
        return {}
    keys = _read_fingerprints(cluster, set(waiting) - {removed})
    return {
        name: _parse(cache.load_record(cluster.opts, KIND, name) or {}, keys.get(name))
        for name in waiting
    }


def mark_started(cluster: ClusterContext, node: NodeSpec, machine_id: str | None) -> None:
    """Record that a host is about to be changed, and how a removal can reach it."""
    undeclared_nodes.save_manifest(cluster.opts, node)
    _write(cluster, node, None, machine_id)


def mark_finished(cluster: ClusterContext, node: NodeSpec, machine_id: str | None) -> None:
    """Record that a host is prepared, for as long as the master has its current key."""
    _write(cluster, node, _read_fingerprints(cluster, [node.name]).get(node.name), machine_id)


def hold_keys(cluster: ClusterContext, names: Sequence[str]) -> None:
    with _explain_failure(cluster, names[0]):
        cluster.keys().hold(names)


def describe_trusted(name: str) -> Notice:
    message = Hint(
        "it is not a node yet, but the master trusts its minion; to end that: ",
        build_command("prepare", name),
    )
    return label_with_node("prepared-host-trusted", name, message)


def forget(cluster: ClusterContext, name: str, keeps_contact: bool = False) -> None:
    """Delete the record of a host, if it has one, with its held key and its SSH settings."""
    with _explain_failure(cluster, name), suppress(FileNotFoundError):
        cluster.keys().drop_held(name)
        cache.locate_record(cluster.opts, KIND, name).unlink()
        if not keeps_contact:
            undeclared_nodes.delete_manifest(cluster.opts, name)


def forget_deployed(cluster: ClusterContext) -> None:
    """Delete the records of the hosts that were deployed by other means.

    Such a host must not count as prepared once its Node is deleted.
    """
    recorded = list_names(cluster)
    for node_obj in cluster.kube.nodes() if recorded else ():
        if get_name(node_obj) in recorded and is_deployed(node_obj):
            with suppress(DeployError):
                forget(cluster, get_name(node_obj))


def _read_fingerprints(cluster: ClusterContext, names: Iterable[str]) -> dict[str, str]:
    """Return the fingerprints of these minions' verified keys."""
    keys = cluster.keys().public_keys(filter(cluster.keys().is_verified, names))
    return {name: compute_fingerprint(key) for name, key in keys.items()}


def _parse(record: Mapping[str, Any], verified_key: str | None) -> Preparation:
    """Return the preparation in a record. A damaged record stands for an unfinished one."""
    # Once the master has no key of this name, any machine may take it.
    machine_id = record.get("machine_id") if verified_key else None
    try:
        return Preparation(
            str(record["version"]),
            tuple(map(str, record["roles"])),
            str(record["address"]),
            is_complete=verified_key is not None and record["key"] == verified_key,
            machine_id=str(machine_id or ""),
        )
    except (KeyError, TypeError):
        return Preparation("", (), "", is_complete=False)


def _write(
    cluster: ClusterContext, node: NodeSpec, key: str | None, machine_id: str | None
) -> None:
    record = {
        "version": node.version,
        "roles": node.roles,
        "address": node.address,
        "key": key,
        "machine_id": machine_id,
    }
    with _explain_failure(cluster, node.name):
        cache.save_record(cluster.opts, KIND, node.name, record)


@contextmanager
def _explain_failure(cluster: ClusterContext, name: str) -> Iterator[None]:
    try:
        yield
    except OSError as error:
        directory = cache.locate_record(cluster.opts, KIND, name).parent
        raise DeployError(
            f"cannot update the record of its preparation: {error.strerror}",
            code="preparation-not-recorded",
            node=name,
            hint=(
                f"make sure that {directory} on the Salt master is writable and"
                " has free space, then run the same command again"
            ),
        ) from error
