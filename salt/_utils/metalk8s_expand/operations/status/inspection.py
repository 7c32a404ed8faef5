"""Read the Nodes and their certificates, which both ``status`` and ``health`` need."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from metalk8s_expand.cluster.certificates.collection import collect_certificates
from metalk8s_expand.cluster.certificates.expiry import CertificatesByNode, SaltenvsByNode
from metalk8s_expand.cluster.certificates.inspection import inspect_master_certificate
from metalk8s_expand.cluster.nodes.health import is_deployed
from metalk8s_expand.cluster.nodes.manifest import VERSION_LABEL
from metalk8s_expand.cluster.nodes.termination import is_terminating
from metalk8s_expand.commands.context import CommandContext
from metalk8s_expand.platform.kubernetes.kubeconfig import find_kubeconfig
from metalk8s_expand.platform.kubernetes.metadata import get_labels
from metalk8s_expand.platform.kubernetes.types import NodeObject
from metalk8s_expand.platform.salt.saltenv import format_saltenv


def read_nodes(ctx: CommandContext) -> dict[str, NodeObject]:
    """Return all Node objects by name."""
    return {node_obj["metadata"]["name"]: node_obj for node_obj in ctx.cluster.kube.nodes()}


def list_deployed_nodes(
    observed: Mapping[str, NodeObject], names: Sequence[str] | None = None
) -> list[str]:
    """Return the names of the Nodes whose kubelet has ever reported, except those being deleted.

    It does not matter whether the pillar declares them. If ``names`` is given, only those Nodes are
    considered.
    """
    selected = set(observed if names is None else names)
    return [
        name
        for name, node_obj in observed.items()
        if name in selected and is_deployed(node_obj) and not is_terminating(node_obj)
    ]


def get_saltenvs(observed: Mapping[str, NodeObject]) -> SaltenvsByNode:
    """Return the saltenv of each Node that has a version label."""
    saltenvs = {}
    for name, node_obj in observed.items():
        if version := get_labels(node_obj).get(VERSION_LABEL):
            saltenvs[name] = format_saltenv(version)
    return saltenvs


def read_certificates(
    ctx: CommandContext, names: Sequence[str], saltenvs: SaltenvsByNode
) -> CertificatesByNode:
    """Read the certificates of the named nodes, and the Salt master's API client certificate."""
    kubeconfig = find_kubeconfig(ctx.opts)
    return {
        **collect_certificates(ctx.minions, names, saltenvs),
        **inspect_master_certificate(kubeconfig.path, kubeconfig.context, ctx.clock),
    }
