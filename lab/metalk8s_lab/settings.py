"""The lab's paths, options and pinned versions, and the environment variables that set them."""

from __future__ import annotations

import os
from dataclasses import dataclass
from pathlib import Path

from metalk8s_lab.errors import LabError

LAB_DIR = Path(__file__).resolve().parent.parent
KUBERNETES_VERSION = "v1.34.3"
SALT_VERSION = "3006.28"
_CONDA_CHANNEL = "conda-forge"
_DEFAULT_NAME = "metalk8s-lab"
# Labs with different names can run at the same time. Each has its own network namespace, cgroups
# and disks; they share only the cache.
LAB_NAME = os.environ.get("METALK8S_LAB_NAME") or _DEFAULT_NAME
KUBERNETES_CLIENT_VERSION = "37.0.2"


@dataclass(frozen=True)
class Settings:
    """The paths and options of a lab, from environment variables."""

    # The directory for this lab's disks, snapshots, keys and logs.
    state: Path
    # The directory for downloads and build results, which all labs share.
    cache: Path
    # The version of Salt to install from PyPI.
    salt_version: str
    # A directory of programs to use instead of downloading or compiling them.
    prebuilt: Path | None
    # How the Salt master gets this project: "synced" from file_roots, or as a "wheel" in its image.
    install: str = "synced"
    # Which Salt states deploy a node: this project's ("own"), or those in lab/metalk8s_134, which
    # imitate MetalK8s 134 ("134").
    tree: str = "own"
    # The address family: "ipv4", "ipv6", or "dual" for an IPv6 cluster on dual-stack hosts.
    family: str = "ipv4"
    # The name of the conda channel with the prebuilt programs, or the URL of a mirror.
    conda_channel: str = _CONDA_CHANNEL

    @property
    def keys(self) -> Path:
        """The directory of the SSH key pair that every host accepts."""
        return self.state / "keys"

    @property
    def ssh_key(self) -> Path:
        """The Salt master's private SSH key. The public key has the suffix ``.pub``."""
        return self.keys / "master"

    @property
    def disk(self) -> Path:
        """The directory for the hosts' disks and snapshots, on a file system with reflinks."""
        return self.state / "disk"

    @property
    def mounts(self) -> Path:
        """The directory in which the root file system of each running host is mounted."""
        return self.state / "mnt"

    @property
    def logs(self) -> Path:
        """The directory with the output of systemd-nspawn and of the hosts' consoles."""
        return self.state / "log"

    @property
    def constraints(self) -> Path:
        """The pip constraints for Salt's dependencies. Not every Salt version has such a file."""
        return LAB_DIR / "salt" / f"constraints-{self.salt_version}.txt"


def from_environment() -> Settings:
    """Return the settings from environment variables, or their defaults."""
    prebuilt = os.environ.get("KUBERNETES_BINARIES")
    default_state = "/var/lib/metalk8s-expand-lab"
    if LAB_NAME != _DEFAULT_NAME:
        default_state += f".{LAB_NAME}"
    state = os.environ.get("METALK8S_LAB_STATE", default_state)
    cache = os.environ.get("METALK8S_LAB_CACHE", "/var/cache/metalk8s-expand-lab")
    return Settings(
        state=Path(state).absolute(),
        cache=Path(cache).absolute(),
        salt_version=os.environ.get("SALT_VERSION") or SALT_VERSION,
        prebuilt=Path(prebuilt).absolute() if prebuilt else None,
        install=_read_choice("LAB_INSTALL", "synced", "wheel"),
        tree=_read_choice("LAB_TREE", "own", "134"),
        family=_read_choice("LAB_FAMILY", "ipv4", "ipv6", "dual"),
        conda_channel=os.environ.get("CONDA_FORGE_MIRROR") or _CONDA_CHANNEL,
    )


def _read_choice(variable: str, *allowed: str) -> str:
    """Return an environment variable that must be one of ``allowed``; the default is the first."""
    value = os.environ.get(variable) or allowed[0]
    if value not in allowed:
        raise LabError(f"{variable} is {value!r}: expected {' or '.join(allowed)}")
    return value
