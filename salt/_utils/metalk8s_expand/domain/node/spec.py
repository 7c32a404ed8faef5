"""A node as all modules share it: its declaration, its name, and the command that adds it."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from metalk8s_expand.domain.node.roles import ETCD, MASTER, Taint
from metalk8s_expand.domain.quorum import replace_commands
from metalk8s_expand.errors import command_line

DEFAULT_KEY_DIRECTORY = "/etc/metalk8s/pki"
KEY_NAME = "salt-bootstrap"
# The most names in one sentence.
SHOWN = 5


@dataclass(frozen=True)
class Ssh:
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
class Node:
    """One declared node.

    ``address`` is its control-plane IP, ``profile`` the name of its declared profile, if any.
    ``arguments`` are those of ``add_node`` if they declare it in place of the pillar.
    """

    name: str
    version: str
    roles: tuple[str, ...]
    taints: tuple[Taint, ...]
    labels: Mapping[str, str] = field(default_factory=dict)
    ssh: Ssh = field(default_factory=lambda: Ssh(""))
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
        return command_line(function, self.name, **self.arguments, **options)

    def replace_commands(self) -> str:
        """Return the commands that give it a new etcd member."""
        return replace_commands(self.name, self.command())


def name_of(node_obj: Mapping[str, Any]) -> str:
    return str((node_obj.get("metadata") or {}).get("name", ""))


def labels_of(node_obj: Mapping[str, Any]) -> Mapping[str, Any]:
    labels: Mapping[str, Any] = (node_obj.get("metadata") or {}).get("labels") or {}
    return labels


def first_names(names: Sequence[str]) -> str:
    """Return the first names and the number of further ones."""
    more = len(names) - SHOWN
    return ", ".join(names[:SHOWN]) + (f" and {more} more" if more > 0 else "")
