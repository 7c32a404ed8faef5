"""An SSH target, and the OpenSSH options with which both we and salt-ssh connect to it."""

from __future__ import annotations

from dataclasses import dataclass

# OpenSSH uses the first value of each option, so these override the master's.
FORCED_OPTIONS = (
    "BatchMode=yes",
    # sshd's banner would hide the output of a failed command.
    "LogLevel=ERROR",
    # Reusing an earlier connection would hide that the key is now rejected.
    "ControlMaster=no",
    "ControlPath=none",
    # Before OpenSSH 8.5, a stale key for the host's address would reject the right one.
    "CheckHostIP=no",
    "KbdInteractiveAuthentication=no",
    "PasswordAuthentication=no",
    "GSSAPIAuthentication=no",
    "ServerAliveInterval=60",
    "ServerAliveCountMax=3",
)


@dataclass(frozen=True)
class Target:
    """The SSH connection settings of one host."""

    name: str
    host: str
    port: int = 22
    user: str = "root"
    key_path: str = ""
    sudo: bool = False
    # Additional OpenSSH options, each as ``Name=value``.
    options: tuple[str, ...] = ()
    # The path, on the master, of a script that salt-ssh runs on the host first.
    pre_flight: str = ""

    @property
    def description(self) -> str:
        return f"{self.user}@{self.host} port {self.port}"

    def build_ssh_command(self, *first: str, connect_timeout: float = 10.0) -> list[str]:
        """Return ``ssh`` and its options, of which ``first`` take precedence over all others."""
        return ["ssh", "-T", *self.build_options(*first, connect_timeout=connect_timeout)]

    def build_options(self, *first: str, connect_timeout: float) -> list[str]:
        """Return the arguments that ``ssh`` and ``scp`` have in common."""
        options = [
            *first,
            *FORCED_OPTIONS,
            f"ConnectTimeout={max(1, round(connect_timeout))}",
            f"Port={self.port}",
        ]
        if self.key_path:
            options.append(f"IdentityFile={self.key_path}")
        options += [f"User={self.user}", "IdentitiesOnly=yes", *self.options]
        return [word for option in options for word in ("-o", option)]
