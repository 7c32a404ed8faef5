"""Set up the identity of a host: its name, machine ID, addresses and SSH host keys.

The keys and the machine ID are generated once, and survive a reset of the host.
"""

from __future__ import annotations

import shutil
import uuid
from pathlib import Path

from metalk8s_lab.command import run
from metalk8s_lab.settings import Settings
from metalk8s_lab.topology import WORKLOAD_SUBNET, Host, list_gateways

_WORKLOAD_CONFIG = """[Match]
Name=host1

[Network]
Address={address}
ConfigureWithoutCarrier=yes
LinkLocalAddressing=no
IPv6AcceptRA=no
"""


def ensure_key_pair(path: Path, comment: str, key_type: str = "ed25519") -> None:
    """Generate a key pair without a passphrase, unless it already exists."""
    path.parent.mkdir(parents=True, exist_ok=True, mode=0o700)
    if not path.with_suffix(".pub").exists():
        path.unlink(missing_ok=True)
        run(["ssh-keygen", "-q", "-t", key_type, "-N", "", "-C", comment, "-f", path])


def locate_host_key(settings: Settings, host: Host) -> Path:
    """Return the path of the host's private key on this machine."""
    return settings.state / "identity" / host.name / f"ssh_host_{settings.host_key_type}_key"


def _ensure_identity(settings: Settings, host: Host) -> Path:
    """Return the directory with the host's keys and machine ID; create them if they are missing."""
    key = locate_host_key(settings, host)
    ensure_key_pair(key, f"root@{host.name}", settings.host_key_type)
    directory = key.parent
    machine_id = directory / "machine-id"
    if not machine_id.exists():
        machine_id.write_text(f"{uuid.uuid4().hex}\n")
    return directory


def install(settings: Settings, host: Host, root: Path) -> None:
    """Write the host's name, machine ID, addresses and SSH keys into its file system at ``root``.

    Also authorize the Salt master's SSH key for the accounts root and ``deploy``.
    """
    identity = _ensure_identity(settings, host)
    key = locate_host_key(settings, host)
    for path in (key, key.with_suffix(".pub")):
        shutil.copy(path, root / "etc/ssh")
    shutil.copy(identity / "machine-id", root / "etc/machine-id")

    (root / "etc/hostname").write_text(f"{host.name}\n")
    host_entries = "".join(f"{address} {host.name}\n" for address in host.addresses)
    (root / "etc/hosts").write_text(f"127.0.0.1 localhost\n{host_entries}")
    network_config = _render_network_config(host, settings.family)
    (root / "etc/systemd/network/10-host0.network").write_text(network_config)
    if settings.has_workload_plane:
        address = f"{host.workload_address}/{WORKLOAD_SUBNET.prefixlen}"
        workload_config = _WORKLOAD_CONFIG.format(address=address)
        (root / "etc/systemd/network/10-host1.network").write_text(workload_config)

    public_key = settings.ssh_key.with_suffix(".pub").read_text()
    deploy_uid = (root / "home/deploy").stat().st_uid
    _authorize(root / "root/.ssh", 0, public_key)
    _authorize(root / "home/deploy/.ssh", deploy_uid, public_key)


def _render_network_config(host: Host, family: str) -> str:
    """Return the systemd-networkd configuration with the host's addresses and gateways.

    The gateways have no uplink. They are needed because packets to a ClusterIP must have a route
    before kube-proxy's rules can redirect them.
    """
    lines = ["[Match]", "Name=host0", "", "[Network]"]
    gateways = list_gateways(family)
    for address, (gateway, prefix_length) in zip(host.addresses, gateways, strict=True):
        lines.append(f"Address={address}/{prefix_length}")
        lines.append(f"Gateway={gateway}")
    # Real IPv6 hosts have a link-local address too.
    link_local = "no" if family == "ipv4" else "ipv6"
    lines.append(f"LinkLocalAddressing={link_local}")
    lines.append("IPv6AcceptRA=no")
    return "\n".join(lines) + "\n"


def _authorize(directory: Path, owner: int, public_key: str) -> None:
    directory.mkdir(exist_ok=True, mode=0o700)
    file = directory / "authorized_keys"
    file.write_text(public_key)
    file.chmod(0o600)
    for path in (directory, file):
        shutil.chown(path, owner, owner)
