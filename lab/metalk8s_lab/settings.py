"""The lab's paths, options and pinned versions, and the environment variables that set them."""

from __future__ import annotations

import os
from dataclasses import dataclass
from pathlib import Path

from metalk8s_lab.errors import LabError
from metalk8s_lab.shipped import BY_FIRST_RELEASE

LAB_DIR = Path(__file__).resolve().parent.parent
KUBERNETES_VERSION = "v1.34.3"
SALT_VERSION = BY_FIRST_RELEASE["134.0.0"].salt
# The Salt of MetalK8s 128 to 133, which runs on Python 3.6.
OLD_SALT_VERSION = BY_FIRST_RELEASE["133.0.0"].salt
# The release of Rocky Linux on the hosts of each imitation.
_ROCKY_RELEASES = {"133": "8.10", "134": "9.6"}
_CONDA_CHANNEL = "conda-forge"
_DEFAULT_NAME = "metalk8s-lab"
# Labs with different names can run at the same time. Each has its own network namespace, cgroups
# and disks; they share only the cache.
LAB_NAME = os.environ.get("METALK8S_LAB_NAME") or _DEFAULT_NAME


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
    # Which Salt states deploy a node: this project's ("own"), or an imitation of those of MetalK8s
    # ("134" or "133").
    tree: str = "own"
    # The address family: "ipv4", "ipv6", or "dual" for an IPv6 cluster on dual-stack hosts.
    family: str = "ipv4"
    # The name of the conda channel with the prebuilt programs, or the URL of a mirror.
    conda_channel: str = _CONDA_CHANNEL
    # The release of Rocky Linux that the hosts imitate. Empty for plain Debian hosts.
    rocky_release: str = ""
    # Whether Pod traffic has an interface and a network of its own.
    has_workload_plane: bool = False

    @property
    def host_key_type(self) -> str:
        """The type of the hosts' only SSH key. FIPS mode does not allow ed25519."""
        return "ecdsa" if self.rocky_release else "ed25519"

    @property
    def metalk8s_version(self) -> str:
        """The version of MetalK8s that the cluster claims to have."""
        return "133.0.0" if self.tree == "133" else "134.0.0"

    @property
    def saltenv(self) -> str:
        """The Salt environment that serves the states of that version."""
        return f"metalk8s-{self.metalk8s_version}"

    @property
    def archive(self) -> str:
        """Where MetalK8s keeps the files of that version on the bootstrap host.

        The master's container mounts the salt and pillar directories in it read-only.
        """
        return f"/srv/scality/{self.saltenv}"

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
        """The pinned versions of Salt's dependencies, which all releases of a series share."""
        series = self.salt_version.partition(".")[0]
        return LAB_DIR / "salt" / f"constraints-{series}.txt"


def from_environment() -> Settings:
    """Return the settings from environment variables, or their defaults."""
    prebuilt = os.environ.get("KUBERNETES_BINARIES")
    default_state = "/var/lib/metalk8s-expand-lab"
    if LAB_NAME != _DEFAULT_NAME:
        default_state += f".{LAB_NAME}"
    state = os.environ.get("METALK8S_LAB_STATE", default_state)
    cache = os.environ.get("METALK8S_LAB_CACHE", "/var/cache/metalk8s-expand-lab")
    tree = _read_choice("LAB_TREE", "own", "134", "133")
    return Settings(
        state=Path(state).absolute(),
        cache=Path(cache).absolute(),
        salt_version=os.environ.get("SALT_VERSION") or SALT_VERSION,
        prebuilt=Path(prebuilt).absolute() if prebuilt else None,
        install=_read_choice("LAB_INSTALL", "synced", "wheel"),
        tree=tree,
        rocky_release=_ROCKY_RELEASES.get(tree, ""),
        has_workload_plane=tree != "own" and _read_choice("LAB_PLANES", "2", "1") == "2",
        family=_read_choice("LAB_FAMILY", "ipv4", "ipv6", "dual"),
        conda_channel=os.environ.get("CONDA_FORGE_MIRROR") or _CONDA_CHANNEL,
    )


def check_combination(settings: Settings) -> None:
    """Raise ``LabError`` unless the tree, Salt and the kind of installation work together."""
    is_old_tree = settings.tree == "133"
    if is_old_tree != (settings.salt_version == OLD_SALT_VERSION):
        raise LabError(
            f"LAB_TREE is {settings.tree} and SALT_VERSION is {settings.salt_version}:"
            f" set LAB_TREE=133 and SALT_VERSION={OLD_SALT_VERSION} together, or neither"
        )
    if not settings.constraints.exists():
        raise LabError(
            f"SALT_VERSION is {settings.salt_version}, but {settings.constraints} does not exist:"
            " choose a release of a series that has such a file"
        )
    if is_old_tree and settings.install == "wheel":
        raise LabError(
            "the wheel does not run on the Python 3.6 of LAB_TREE=133: unset LAB_INSTALL"
        )


def _read_choice(variable: str, *allowed: str) -> str:
    """Return an environment variable that must be one of ``allowed``; the default is the first."""
    value = os.environ.get(variable) or allowed[0]
    if value not in allowed:
        raise LabError(f"{variable} is {value!r}: expected {' or '.join(allowed)}")
    return value
