"""The master's configuration and its clients, as one object that commands pass around."""

from __future__ import annotations

import logging
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import cached_property
from typing import Any

from metalk8s_expand.clients.kubernetes.api import FORBIDDEN
from metalk8s_expand.clients.kubernetes.client import Kube
from metalk8s_expand.clients.kubernetes.kubeconfig import find_kubeconfig
from metalk8s_expand.clients.kubernetes.lease import LeaseClient
from metalk8s_expand.clients.kubernetes.metadata import get_labels, get_name
from metalk8s_expand.clients.kubernetes.types import NodeObject
from metalk8s_expand.clients.salt import saltenv
from metalk8s_expand.clients.salt.file_server import FileServer
from metalk8s_expand.clients.salt.keys import Keys
from metalk8s_expand.clients.salt.minions import Minions
from metalk8s_expand.clients.salt.pillar import PILLAR_KEY, read_master_pillar
from metalk8s_expand.cluster.access import ClusterAccess, build_access
from metalk8s_expand.config import settings
from metalk8s_expand.config.cluster_values import SourcedValue
from metalk8s_expand.config.completion import complete_settings
from metalk8s_expand.config.settings import Settings
from metalk8s_expand.config.sources import read_cluster_configuration, read_complete_declaration
from metalk8s_expand.documentation import locate_document
from metalk8s_expand.errors import SettingsError, UnreachableError
from metalk8s_expand.etcd.members import Member
from metalk8s_expand.nodes import roles
from metalk8s_expand.nodes.manifest import VERSION_LABEL
from metalk8s_expand.nodes.observed import infer_spec
from metalk8s_expand.nodes.spec import NodeSpec
from metalk8s_expand.sanitize import sanitize

log = logging.getLogger(__name__)


# MetalK8s writes the version of the cluster here.
NAMESPACE = "kube-system"
VERSION_ANNOTATION = "metalk8s.scality.com/cluster-version"


@dataclass(frozen=True)
class ClusterContext:
    """The master's configuration and the API that it reaches."""

    opts: Mapping[str, Any]
    kube: Kube
    # The members of etcd that each open block of ``one_look`` has seen.
    _looks: list[list[Member]] = field(default_factory=list, init=False, compare=False)

    @classmethod
    def from_opts(cls, opts: Mapping[str, Any]) -> ClusterContext:
        """Return the context with the kubeconfig of the master's configuration."""
        return cls(opts, find_kubeconfig(opts).connect())

    def settings(self) -> Settings:
        """Return the declaration, completed with the cluster's values."""
        return read_complete_declaration(self.opts, self.version)

    def node(self, name: str) -> NodeSpec:
        """Return the declared node, or an undeclared node as its Node object describes it."""
        pillar = read_master_pillar(self.opts)
        declared = settings.parse(pillar.get(PILLAR_KEY))
        if name in declared.nodes:
            known = read_cluster_configuration(self.opts, pillar)
            return complete_settings(declared, known, self.version).nodes[name]
        node_obj = self.kube.node(name)
        if node_obj is None:
            raise SettingsError(
                "the pillar does not declare this node, and no Node of this name exists",
                node=name,
                hint="check the name",
            )
        return infer_spec(node_obj)

    def version(self, nodes: Sequence[NodeObject] | None = None) -> SourcedValue | None:
        """Return the version of the cluster and its source, or None if the API does not tell it.

        The annotation of MetalK8s precedes the label of the bootstrap Node, and this that of
        another control-plane Node. ``nodes`` are the Nodes if the caller has them.
        """
        try:
            namespace = self.kube.namespace(NAMESPACE) or {}
        except UnreachableError as error:
            # A role that was applied for an earlier version of this project lacks the right.
            if error.cause != FORBIDDEN:
                raise
            log.warning(
                "the version of the cluster is taken from its Nodes: %s; run kubectl apply -f %s,"
                " of this version",
                error.message,
                locate_document("expand-rbac.yaml.j2"),
            )
            namespace = {}
        metadata = namespace.get("metadata") or {}
        stated = (metadata.get("annotations") or {}).get(VERSION_ANNOTATION)
        if stated:
            source = f"annotation {VERSION_ANNOTATION} of Namespace {NAMESPACE}"
            return SourcedValue((sanitize(stated),), source)
        for role in map(roles.format_label_key, (roles.BOOTSTRAP, roles.MASTER)):
            for item in self.kube.nodes(role) if nodes is None else nodes:
                label = get_labels(item).get(VERSION_LABEL, "")
                if label and role in get_labels(item):
                    return SourcedValue(
                        (str(label),), f"label {VERSION_LABEL} of Node {get_name(item)}"
                    )
        return None

    @cached_property
    def files(self) -> FileServer:
        """The files that the master serves. It keeps which SLS it has found."""
        return FileServer(self.opts)

    def is_of_metalk8s(self, version: str) -> bool:
        """Return whether MetalK8s's own states, not this project's, deploy nodes of a version.

        Raises UnreachableError if the master's files cannot be read.
        """
        return saltenv.uses_metalk8s(self.files.has, saltenv.format_saltenv(version))

    def leases(self) -> LeaseClient:
        """Return the client of the Lease that one run holds at a time."""
        return LeaseClient(self.kube)

    def minions(self) -> Minions:
        return Minions(self.opts)

    def keys(self) -> Keys:
        return Keys(self.opts)

    def access(self) -> ClusterAccess:
        access = build_access(self.kube, self.kube.nodes(roles.format_label_key(roles.ETCD)))
        if access.etcd and self._looks:
            access.etcd.shared = self._looks[-1]
        return access

    @contextmanager
    def one_look(self) -> Iterator[None]:
        """Ask once for each list of Nodes, and once for etcd's members, in this block.

        The block changes neither and waits for neither. A member that hangs costs seconds each
        time. The guard of a change asks again.
        """
        self._looks.append([])
        try:
            with self.kube.one_list():
                yield
        finally:
            self._looks.pop()
