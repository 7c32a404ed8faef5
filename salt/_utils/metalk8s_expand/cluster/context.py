"""Access to the API, etcd and the declaration, made from the master's configuration.

The cluster's own configuration has its networks, proxies, the CA's minion and the version. The
sources of a value in their order: MetalK8s's pillar of the master, BootstrapConfiguration, and the
description ``metalk8s:cluster`` of a master without MetalK8s. The API comes first for the version.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import cached_property
from pathlib import Path
from typing import Any

from metalk8s_expand.clients.kubernetes.api import FORBIDDEN
from metalk8s_expand.clients.kubernetes.leases import Leases
from metalk8s_expand.clients.kubernetes.objects import JsonObject, Kube, kubeconfig_of
from metalk8s_expand.clients.salt.file_server import FileServer
from metalk8s_expand.clients.salt.minions import Keys, Minions
from metalk8s_expand.clients.salt.pillar import (
    PILLAR_KEY,
    compile_pillar,
    master_pillar,
    pillar_id,
)
from metalk8s_expand.cluster import health as verify
from metalk8s_expand.domain import configuration
from metalk8s_expand.domain.configuration import ClusterConfiguration, Value
from metalk8s_expand.domain.declaration import settings
from metalk8s_expand.domain.declaration.settings import Settings, complete
from metalk8s_expand.domain.node import health, roles, ssh_annotations
from metalk8s_expand.domain.node.manifest import VERSION_LABEL
from metalk8s_expand.domain.node.roles import Taint
from metalk8s_expand.domain.node.spec import Node, labels_of, name_of
from metalk8s_expand.domain.quorum import Member
from metalk8s_expand.domain.salt import saltenv
from metalk8s_expand.errors import SettingsError, UnreachableError, foreign, manual

# MetalK8s mounts its BootstrapConfiguration read-only into its Salt master.
DEFAULT = "/etc/metalk8s/bootstrap.yaml"
# The external pillar of MetalK8s that serves this file; its argument is the path.
EXT_PILLAR = "metalk8s"
log = logging.getLogger(__name__)

# MetalK8s writes the version of the cluster here.
NAMESPACE = "kube-system"
VERSION_ANNOTATION = "metalk8s.scality.com/cluster-version"


def cluster_configuration(
    opts: Mapping[str, Any], pillar: Mapping[str, Any] | None = None
) -> ClusterConfiguration:
    """Return what the files of this master say, without a request to the API.

    ``pillar`` is the pillar of the master if the caller has it already.
    """
    name = pillar_id(opts)
    own = master_pillar(opts) if pillar is None else pillar
    found = configuration.from_pillar(own, name).with_fallback(_bootstrap_configuration(opts))
    description = (own.get("metalk8s") or {}).get("cluster")
    if isinstance(description, Mapping):
        found = found.with_fallback(configuration.from_description(description, name))
    return found


def _bootstrap_configuration(opts: Mapping[str, Any]) -> ClusterConfiguration:
    """Return what the file says that the external pillar names, or the one in the usual place."""
    import yaml

    path = DEFAULT
    for entry in opts.get("ext_pillar") or ():
        argument = entry.get(EXT_PILLAR) if isinstance(entry, Mapping) else None
        if isinstance(argument, Mapping):
            argument = argument.get("bootstrap_config")
        if isinstance(argument, list) and argument:
            argument = argument[0]
        if isinstance(argument, str) and argument:
            path = argument
            break
    try:
        document = yaml.safe_load(Path(path).read_text(encoding="utf-8"))
    except FileNotFoundError:
        return ClusterConfiguration()
    except yaml.YAMLError as error:
        mark = getattr(error, "problem_mark", None)
        # The message of the parser would quote the line, which may hold a password.
        reason: object = "it is not YAML" + (f" at line {mark.line + 1}" if mark else "")
    except (OSError, ValueError) as error:
        reason = error.strerror if isinstance(error, OSError) else error
    else:
        if document is None:
            return ClusterConfiguration()
        return configuration.from_bootstrap_file(document, path)
    return ClusterConfiguration(problems=(f"{path} cannot be read: {foreign(reason)}",))


def written_declaration(opts: Mapping[str, Any]) -> tuple[Settings, dict[str, Any]]:
    """Return the declaration, and what the operator has written about each node, by its name.

    Raises SettingsError with all problems, or when there is no declaration.
    """
    pillar = master_pillar(opts)
    declared = _parsed(pillar, opts)
    entries = (pillar[PILLAR_KEY] or {}).get("nodes") or {}
    return declared, {str(name): entry for name, entry in entries.items()}


def valid_declaration(
    opts: Mapping[str, Any], master_id: str | None = None
) -> tuple[Settings, Mapping[str, Any], SettingsError | None]:
    """Return the valid part of the declaration, the master's pillar, and the error of its mistakes.

    For what must work while a mistake is in the pillar.
    """
    compiled = compile_pillar(opts, master_id)
    valid, problems = settings.parse_valid(compiled.data.get(PILLAR_KEY))
    return valid, compiled.data, compiled.error or settings.error_of(problems)


def no_declaration(opts: Mapping[str, Any]) -> SettingsError:
    """Return the error of a pillar without the key of the declaration."""
    return SettingsError(
        f"the pillar of {pillar_id(opts)} has no key {PILLAR_KEY}",
        hint="declare the nodes there; the example pillar/metalk8s_expand.sls has every key",
    )


def complete_declaration(opts: Mapping[str, Any], version: Callable[[], Value | None]) -> Settings:
    """Return the declaration with the cluster's values where the operator states none.

    ``version`` returns the version that the API tells. Raises SettingsError as
    ``written_declaration``, and when the declaration contradicts the cluster.
    """
    pillar = master_pillar(opts)
    declared, known = _parsed(pillar, opts), cluster_configuration(opts, pillar)
    return complete(declared, known, version)


def _parsed(pillar: Mapping[str, Any], opts: Mapping[str, Any]) -> Settings:
    if PILLAR_KEY not in pillar:
        raise no_declaration(opts)
    return settings.parse(pillar[PILLAR_KEY])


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
        return cls(opts, kubeconfig_of(opts).connect())

    def settings(self) -> Settings:
        """Return the declaration, completed with the cluster's values."""
        return complete_declaration(self.opts, self.version)

    def node(self, name: str) -> Node:
        """Return the declared node, or an undeclared node as its Node object describes it."""
        pillar = master_pillar(self.opts)
        declared = settings.parse(pillar.get(PILLAR_KEY))
        if name in declared.nodes:
            known = cluster_configuration(self.opts, pillar)
            return complete(declared, known, self.version).nodes[name]
        node_obj = self.kube.node(name)
        if node_obj is None:
            raise SettingsError(
                "the pillar does not declare this node, and no Node of this name exists",
                node=name,
                hint="check the name",
            )
        return from_observed(node_obj)

    def version(self, nodes: Sequence[JsonObject] | None = None) -> Value | None:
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
                manual("expand-rbac.yaml.j2"),
            )
            namespace = {}
        metadata = namespace.get("metadata") or {}
        stated = (metadata.get("annotations") or {}).get(VERSION_ANNOTATION)
        if stated:
            source = f"annotation {VERSION_ANNOTATION} of Namespace {NAMESPACE}"
            return Value((foreign(stated),), source)
        for role in map(roles.label_key, (roles.BOOTSTRAP, roles.MASTER)):
            for item in self.kube.nodes(role) if nodes is None else nodes:
                label = labels_of(item).get(VERSION_LABEL, "")
                if label and role in labels_of(item):
                    return Value((str(label),), f"label {VERSION_LABEL} of Node {name_of(item)}")
        return None

    @cached_property
    def files(self) -> FileServer:
        """The files that the master serves. It keeps which SLS it has found."""
        return FileServer(self.opts)

    def is_of_metalk8s(self, version: str) -> bool:
        """Return whether MetalK8s's own states, not this project's, deploy nodes of a version.

        Raises UnreachableError if the master's files cannot be read.
        """
        return saltenv.is_of_metalk8s(self.files.has, saltenv.of_version(version))

    def leases(self) -> Leases:
        """Return the client of the Lease that one run holds at a time."""
        return Leases(self.kube)

    def minions(self) -> Minions:
        return Minions(self.opts)

    def keys(self) -> Keys:
        return Keys(self.opts)

    def access(self) -> verify.ClusterAccess:
        access = verify.cluster_access(self.kube, self.kube.nodes(roles.label_key(roles.ETCD)))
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


def from_observed(node_obj: JsonObject) -> Node:
    """Return the node that an undeclared Node object describes: its role labels and SSH
    annotations.
    """
    metadata = node_obj["metadata"]
    labels = metadata.get("labels") or {}
    ssh = ssh_annotations.from_annotations(metadata["name"], metadata.get("annotations"))
    taints = [
        Taint(item["key"], item.get("effect", ""), item.get("value", ""))
        for item in (node_obj.get("spec") or {}).get("taints") or ()
        if roles.is_role_key(item.get("key"))
    ]
    return Node(
        name=metadata["name"],
        version=labels.get(VERSION_LABEL, ""),
        roles=roles.observed_roles(labels),
        taints=tuple(taints),
        ssh=ssh,
        address=health.internal_ip(node_obj) or ssh.host,
    )
