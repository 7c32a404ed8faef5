"""What was observed of the machines that may run a node. ``verdict.py`` draws the conclusions."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

from metalk8s_expand.cluster.etcd.members import Member
from metalk8s_expand.platform.hints import Hint


@dataclass(frozen=True)
class HostReport:
    """What ``remote/reset_host.py`` reports when it inspects a machine."""

    # The content of /etc/machine-id.
    machine_id: str = ""
    # The node name and the minion ID that are configured on the machine.
    names: tuple[str, ...] = ()
    # The public key of the Salt master that the machine's minion trusts.
    master_key: str = ""
    # Whether the private key of the Kubernetes CA is on the machine.
    has_ca_key: bool = False
    # Whether the API server's manifest exists, or a process listens on its port.
    has_api_server: bool = False
    # The cluster's systemd services that are running or enabled.
    services: tuple[str, ...] = ()
    # The paths that contain cluster files, which a reset would wipe.
    cluster_paths: tuple[str, ...] = ()
    # The number of containers in containerd's Kubernetes namespace.
    container_count: int = 0
    # The address of the minion's master, or else the addresses of MetalK8s's package repositories.
    servers: tuple[str, ...] = ()
    # A hash of the facts that identify the machine, which it compares again before any change.
    identity: str = ""
    # The directories of salt-ssh, which may hold a copy of the pillar.
    salt_ssh_paths: tuple[str, ...] = ()
    # Descriptions of the data that a reset would leave in place.
    kept: tuple[str, ...] = ()
    # Descriptions of the links that a reset refuses, because their targets hold foreign files.
    shared_links: tuple[str, ...] = ()
    # Its IP addresses. Empty if it could not list them.
    addresses: tuple[str, ...] = ()
    # The user that ran the inspection. Only root can see everything, and reset the host.
    uid: int = 0
    # The directories that a reset must change, but that are on a read-only filesystem.
    read_only_paths: tuple[str, ...] = ()


@dataclass(frozen=True)
class HostInventory:
    """The result of inspecting the machine at the node's address over SSH."""

    # None if the inspection failed.
    report: HostReport | None = None
    # Why the inspection failed.
    failure: str | None = None
    # How the operator can fix that failure.
    hint: Hint | None = None
    # Whether a machine responds at the address even though the login fails.
    responds: bool = False
    # The cause of the failed login, as in ``UnreachableError``.
    cause: str | None = None

    def has_address(self, address: str) -> bool:
        """Return whether the inspected machine has this address, as far as it can tell."""
        return self.report is not None and address in (self.report.addresses or [address])


@dataclass(frozen=True)
class HostObservation:
    """What has responded in a search for a node. The defaults mean that nothing has."""

    # The machine that the node's SSH settings lead to.
    host: HostInventory = HostInventory()
    # Whether the kubelet has renewed its Lease during the search, and its last renewal.
    renews_lease: bool = False
    last_renewal: str = ""
    member: Member | None = None
    # The addresses of each machine that responds as the node's minion.
    minions: Sequence[Sequence[str]] = ()
    # The addresses that were searched.
    addresses: Sequence[str] = ()
    # The error number of each connection to them, by address and port.
    ports: Mapping[tuple[str, int], int] = field(default_factory=dict)
    # The machines at those of them where sshd listens.
    logins: Mapping[str, HostInventory] = field(default_factory=dict)
