"""A node as all modules share it: its declaration, its name, and the command that adds it."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field

from metalk8s_expand.etcd.quorum import format_replace_commands
from metalk8s_expand.hints import format_command
from metalk8s_expand.nodes.roles import ETCD, MASTER, Taint

DEFAULT_KEY_DIRECTORY = "/etc/metalk8s/pki"
KEY_NAME = "salt-bootstrap"


@dataclass(frozen=True)
class SshSpec:
    """SSH access from the master to a host.

    ``host_key`` is the expected public key (``ssh-ed25519 AAAA…``), if declared.
    """

    host: str
    port: int = 22
    user: str = "root"
    key_path: str = f"{DEFAULT_KEY_DIRECTORY}/{KEY_NAME}"
    sudo: bool = False
    host_key: str | None = None


@dataclass(frozen=True)
class NodeSpec:
    """One declared node.

    ``address`` is its control-plane IP, ``profile`` the name of its declared profile, if any.
    ``arguments`` are those of ``add_node`` if they declare it in place of the pillar.
    """

    name: str
    version: str
    roles: tuple[str, ...]
    taints: tuple[Taint, ...]
    labels: Mapping[str, str] = field(default_factory=dict)
    ssh: SshSpec = field(default_factory=lambda: SshSpec(""))
    address: str = ""
    profile: str | None = None
    arguments: Mapping[str, object] = field(default_factory=dict, compare=False)

    @property
    def is_control_plane(self) -> bool:
        return MASTER in self.roles or ETCD in self.roles

    @property
    def is_etcd(self) -> bool:
        return ETCD in self.roles

    @property
    def is_master(self) -> bool:
        return MASTER in self.roles

    def command(self, **options: object) -> str:
        """Return the command that adds or repairs it: ``expand`` knows the pillar's nodes alone."""
        function = "add_node" if self.arguments else "expand"
        return format_command(function, self.name, **self.arguments, **options)

    def replace_commands(self) -> str:
        """Return the commands that give it a new etcd member."""
        return format_replace_commands(self.name, self.command())
