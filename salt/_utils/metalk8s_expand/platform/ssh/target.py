"""An SSH target, and the OpenSSH command line that salt-ssh would use for it."""

from __future__ import annotations

import shlex
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

# OpenSSH uses the first value of each option, so these override the roster's. They disable prompts
# and connection sharing: reusing an earlier connection would hide that the key is now rejected.
FORCED_OPTIONS = ("BatchMode=yes", "LogLevel=ERROR", "ControlMaster=no", "ControlPath=none")
# What salt-ssh passes for a roster entry with a key.
SALT_SSH_OPTIONS = (
    "KbdInteractiveAuthentication=no",
    "PasswordAuthentication=no",
    "GSSAPIAuthentication=no",
    "ServerAliveInterval=60",
    "ServerAliveCountMax=3",
)


def unquote_option(option: str) -> str:
    """Parse an OpenSSH option as salt-ssh does. Raise ValueError unless it is one shell word."""
    [word] = shlex.split(option)
    return word


@dataclass(frozen=True)
class Target:
    """The SSH connection settings of one host, as in an entry of a salt-ssh roster."""

    name: str
    host: str
    port: int = 22
    user: str = "root"
    key_path: str = ""
    sudo: bool = False
    # Additional OpenSSH options, each as ``Name=value``.
    options: tuple[str, ...] = field(default_factory=tuple)
    # The path, on the master, of a script that salt-ssh runs on the host first.
    pre_flight: str = ""

    @classmethod
    def from_roster(cls, name: str, entry: Mapping[str, Any]) -> Target:
        """Build a target from an entry of a Salt roster."""
        return cls(
            name,
            str(entry["host"]).strip("[]"),
            int(entry.get("port") or 22),
            str(entry.get("user") or "root"),
            str(entry.get("priv") or ""),
            entry.get("sudo") is True,
            tuple(map(unquote_option, entry.get("ssh_options") or ())),
            str(entry.get("ssh_pre_flight") or ""),
        )

    @property
    def description(self) -> str:
        """The user, host and port, formatted for messages."""
        return f"{self.user}@{self.host} port {self.port}"

    def build_ssh_command(self, *first: str, connect_timeout: float = 10.0) -> list[str]:
        """Return ``ssh`` and its options; the caller appends the host name and the remote command.

        ``first`` are extra options, such as ``LogLevel=DEBUG``, that take precedence over all
        others.
        """
        return ["ssh", "-T", *self.build_options(*first, connect_timeout=connect_timeout)]

    def build_options(self, *first: str, connect_timeout: float) -> list[str]:
        """Return the arguments that ``ssh`` and ``scp`` have in common."""
        options = [
            *first,
            *FORCED_OPTIONS,
            *SALT_SSH_OPTIONS,
            f"ConnectTimeout={max(1, round(connect_timeout))}",
            f"Port={self.port}",
        ]
        if self.key_path:
            options.append(f"IdentityFile={self.key_path}")
        options += [f"User={self.user}", "IdentitiesOnly=yes", *self.options]
        arguments = []
        for option in options:
            arguments += ["-o", option]
        return arguments
