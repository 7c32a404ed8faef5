"""The desired state of a node, as the operator declares it in the pillar or in arguments."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field

from metalk8s_expand.cluster.etcd.quorum import format_replace_commands
from metalk8s_expand.cluster.nodes.roles import ETCD, MASTER, Taint
from metalk8s_expand.platform.messages import Command, build_command

DEFAULT_KEY_DIRECTORY = "/etc/metalk8s/pki"
KEY_NAME = "salt-bootstrap"


@dataclass(frozen=True)
class SshSpec:
    """How the Salt master connects to a host over SSH."""

    host: str
    port: int = 22
    user: str = "root"
    # The path of the private key on the master.
    key_path: str = f"{DEFAULT_KEY_DIRECTORY}/{KEY_NAME}"
    sudo: bool = False
    # The public key that the host must present (``ssh-ed25519 AAAA…``), if one is declared.
    host_key: str | None = None


@dataclass(frozen=True)
class NodeSpec:
    """The desired state of one node, from the pillar or from the arguments of ``add_node``."""

    name: str
    # The MetalK8s version, which selects the saltenv that deploys the node.
    version: str
    roles: tuple[str, ...]
    taints: tuple[Taint, ...]
    # Custom labels, in addition to the version and role labels.
    labels: Mapping[str, str] = field(default_factory=dict)
    ssh: SshSpec = field(default_factory=lambda: SshSpec(""))
    # The node's IP address on the control-plane network.
    address: str = ""
    profile: str | None = None
    # The ``add_node`` arguments that declared the node. Empty if the pillar declares it.
    arguments: Mapping[str, object] = field(default_factory=dict, compare=False)
    # The fields of ``ssh`` that neither the node's entry nor the declared defaults set.
    omitted_ssh: frozenset[str] = field(default=frozenset(), compare=False)
    # Whether ``version`` is declared, instead of being the cluster's.
    is_version_pinned: bool = field(default=False, compare=False)

    @property
    def is_control_plane(self) -> bool:
        return MASTER in self.roles or ETCD in self.roles

    @property
    def is_etcd(self) -> bool:
        return ETCD in self.roles

    @property
    def is_master(self) -> bool:
        return MASTER in self.roles

    def command(self, **options: object) -> Command:
        """Return the command that adds or repairs this node, with these further arguments."""
        function = "add_node" if self.arguments else "expand"
        return build_command(function, self.name, **self.arguments, **options)

    def replace_commands(self) -> Command:
        """Return the commands that remove and re-add this node, which replaces its etcd member."""
        return format_replace_commands(self.name, self.command())
