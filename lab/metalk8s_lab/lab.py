"""The ``Lab`` class, which implements the lab's commands and gives access to its hosts."""

from __future__ import annotations

import json
import subprocess
import time
from collections.abc import Iterable, Sequence
from dataclasses import replace
from pathlib import Path
from typing import TypedDict

from metalk8s_lab.builders import artifacts, rocky, rootfs
from metalk8s_lab.errors import LabError
from metalk8s_lab.hosts import cgroups, disk, host, identity, machine, network
from metalk8s_lab.parallel import for_each
from metalk8s_lab.progress import print_progress, report_step
from metalk8s_lab.settings import Settings
from metalk8s_lab.topology import BOOTSTRAP, DEFAULT_NODES, NAMESPACE, Host, find_host, list_hosts

# Where the bootstrap host mounts the artifacts (read-only) in order to serve them to other hosts.
ARTIFACTS_ON_BOOTSTRAP = "/srv/artifacts"


class HostStatus(TypedDict):
    """The name, address and process ID of one host, as ``lab status`` reports them."""

    name: str
    address: str
    # The process ID of the host's init, or None if the host is stopped.
    pid: int | None


class LabStatus(TypedDict):
    """The output of ``lab status --json``."""

    # The name of the network namespace, or None if it does not exist.
    namespace: str | None
    hosts: list[HostStatus]
    snapshots: list[str]
    # The path of the state directory.
    state: str
    # The path of the cache directory.
    cache: str
    # The path of the private SSH key that all hosts accept.
    ssh_key: str


class _SavedLayout(TypedDict, total=False):
    """The content of lab.json, which stores what an existing lab was created with."""

    # The number of hosts, not counting the bootstrap host.
    nodes: int
    # The address family of the hosts.
    family: str
    rocky_release: str
    has_workload_plane: bool


class Lab:
    """A test environment of several hosts, which run as containers on this machine.

    The methods start, stop and snapshot the hosts, and run commands in them. Callers must hold the
    lock from ``lock.py`` while they modify the lab.
    """

    def __init__(self, settings: Settings) -> None:
        """Read the lab's layout from lab.json, without changing anything on the machine.

        An existing lab keeps its networks and its system, regardless of ``settings``.
        """
        self._requested_family = settings.family
        self.settings = settings
        layout = self._read_layout()
        if layout:
            self.settings = replace(
                settings,
                family=layout.get("family", "ipv4"),
                rocky_release=layout.get("rocky_release", ""),
                has_workload_plane=layout.get("has_workload_plane", False),
            )

    # The interface that bootstrap.provision uses.

    @property
    def hosts(self) -> list[Host]:
        """All hosts, the bootstrap host first."""
        return list_hosts(self._read_node_count(), self.settings.family)

    @property
    def bootstrap(self) -> Host:
        """The host that becomes the first node of the cluster."""
        return find_host(self.hosts, BOOTSTRAP)

    @property
    def ssh_key(self) -> Path:
        """The path of the Salt master's private SSH key on this machine.

        Every host accepts the key for the accounts root and ``deploy``.
        """
        return self.settings.ssh_key

    @property
    def artifacts(self) -> Path:
        """The directory on this machine with the archives and images that the hosts install.

        It is built on first use, which takes minutes. The bootstrap host mounts it at
        ``ARTIFACTS_ON_BOOTSTRAP``.
        """
        return artifacts.build(self.settings)

    def exec(
        self,
        name: str,
        argv: Sequence[str],
        *,
        input: str | None = None,
        timeout: float = 60,
        check: bool = True,
    ) -> subprocess.CompletedProcess[str]:
        """Run a command in a host as root and capture its output.

        Raise ``LabError`` if it fails and ``check`` is true.
        """
        return host.execute(name, argv, input=input, timeout=timeout, check=check)

    def write_file(self, name: str, path: str, content: str, mode: int = 0o644) -> None:
        """Write a file on a host, creating its parent directories."""
        self.exec(name, ["install", "-D", "-m", f"{mode:04o}", "/dev/stdin", path], input=content)

    def copy_tree(self, name: str, source: Path, target: str) -> None:
        """Replace the directory ``target`` on a host with a copy of ``source``."""
        self.exec(name, ["sh", "-c", 'rm -rf "$1" && mkdir -p "$1"', "sh", target])
        options = ["--exclude=__pycache__", "--owner=0", "--group=0"]
        pack = ["tar", "-C", str(source), *options, "-cf", "-", "."]
        with subprocess.Popen(pack, stdout=subprocess.PIPE) as tar:
            # Salt caches checksums by modification time, so -m gives every file a new one.
            unpack = subprocess.run(
                host.build_exec_command(
                    name, ["tar", "-C", target, "--no-same-owner", "-mxf", "-"]
                ),
                stdin=tar.stdout,
                stderr=subprocess.PIPE,
                timeout=300,
                check=False,
            )
        if tar.returncode or unpack.returncode:
            raise LabError(
                f"{name}: cannot copy {source} to {target}:"
                f" {unpack.stderr.decode(errors='replace')}"
            )

    # The commands.

    def is_built(self) -> bool:
        """Return whether the archives and images that the hosts install are already cached."""
        return artifacts.get_cache_path(self.settings).exists()

    def build(self) -> Path:
        """Build the hosts' base system and the archives and images that they install.

        Cached results are reused. Return the directory of the archives and images.
        """
        directory = self.artifacts
        # Cached artifacts do not imply that the hosts' system is still in the cache.
        self._build_system()
        return directory

    def up(self, nodes: int | None = None) -> None:
        """Build what is missing and start all hosts.

        ``nodes`` is the number of hosts besides the bootstrap host. None keeps the current number.
        """
        node_count = self._read_node_count() if nodes is None else nodes
        list_hosts(node_count)  # Reject an invalid number before the slow build.
        self._validate_family()
        self._validate_system()
        self.build()
        identity.ensure_key_pair(self.ssh_key, "metalk8s-lab master")
        self._resize(node_count)
        self._launch_with_progress(self.hosts)

    def down(self) -> None:
        """Stop all hosts and remove their mounts, control groups and network."""
        self._stop_all()
        disk.detach(self.settings)
        network.delete()

    def destroy(self) -> None:
        """Stop all hosts and delete their disks, snapshots and keys, but not the cache."""
        self._kill_all()
        self.down()
        for name in ("disk.img", "disk.img.new", "lab.json"):
            (self.settings.state / name).unlink(missing_ok=True)
        for name in ("disk", "mnt", "log", "identity", "keys"):
            subprocess.run(
                ["rm", "-rf", "--one-file-system", str(self.settings.state / name)],
                check=True,
                timeout=300,
            )

    def start(self, name: str) -> None:
        """Start a host."""
        self._launch([find_host(self.hosts, name)])

    def stop(self, name: str) -> None:
        """Power off a host."""
        self._stop([find_host(self.hosts, name).name])

    def kill(self, name: str) -> None:
        """Simulate a crash of a host by killing all its processes. Its disk is kept."""
        host.kill(self.settings, find_host(self.hosts, name).name)

    def reset(self, name: str) -> None:
        """Erase a host's disk and start it again."""
        target = find_host(self.hosts, name)
        host.clean_up(self.settings, name)
        self._prepare_disk_and_network()
        host.reset_disk(self.settings, target, self._build_system())
        self._launch([target])

    def snapshot(self, name: str) -> None:
        """Save the disks of all hosts as a snapshot. Running hosts are stopped and restarted."""
        running_hosts = [lab_host for lab_host in self.hosts if host.find_init_pid(lab_host.name)]
        self._prepare_disk_and_network()
        self._stop_all()
        with report_step(f"snapshot {name}"):
            names_with_disk = [
                lab_host.name
                for lab_host in self.hosts
                if disk.get_host_directory(self.settings, lab_host.name).is_dir()
            ]
            metadata = disk.SnapshotMetadata(
                nodes=self._read_node_count(), time=time.time(), hosts=names_with_disk
            )
            disk.create_snapshot(self.settings, name, metadata)
        self._launch(running_hosts)

    def rollback(self, name: str, names_to_start: Sequence[str] | None = None) -> None:
        """Restore all hosts from a snapshot, and start the given ones (by default, all)."""
        self._prepare_disk_and_network()
        metadata = disk.read_snapshot_metadata(self.settings, name)
        snapshot_hosts = list_hosts(metadata["nodes"])
        hosts_to_start = snapshot_hosts
        if names_to_start:
            hosts_to_start = [find_host(snapshot_hosts, host_name) for host_name in names_to_start]
        # A clean shutdown is unnecessary, because the current disks are about to be discarded.
        self._kill_all()
        with report_step(f"rollback to {name}"):
            self._resize(metadata["nodes"])
            disk.restore_snapshot(self.settings, name, metadata["hosts"])
        self._launch_with_progress(hosts_to_start)

    def status(self) -> LabStatus:
        """Return the current state of the hosts, the snapshots and the lab's paths."""
        return {
            "namespace": NAMESPACE if network.exists() else None,
            "hosts": [_read_host_status(lab_host) for lab_host in self.hosts],
            "snapshots": disk.snapshots(self.settings),
            "state": str(self.settings.state),
            "cache": str(self.settings.cache),
            "ssh_key": str(self.ssh_key),
        }

    # Helpers for the commands.

    def _build_system(self) -> Path:
        if self.settings.rocky_release:
            return rocky.build(self.settings) / rocky.SYSTEM
        return rootfs.build(self.settings)

    def _validate_system(self) -> None:
        needs_rocky = self.settings.tree != "own"
        if needs_rocky != bool(self.settings.rocky_release):
            raise LabError(
                f"this lab's hosts were created for another LAB_TREE than {self.settings.tree}:"
                " set it as before, or run ./lab/lab destroy first"
            )

    def _read_node_count(self) -> int:
        return int(self._read_layout().get("nodes", DEFAULT_NODES))

    def _validate_family(self) -> None:
        """Raise ``LabError`` if ``LAB_FAMILY`` differs from the existing lab's address family.

        ``ipv4`` is always accepted, because it is also the value when the variable is not set.
        """
        if self._requested_family not in (self.settings.family, "ipv4"):
            raise LabError(
                f"this lab has {self.settings.family} addresses, but LAB_FAMILY is"
                f" {self._requested_family}: run ./lab/lab destroy, then ./lab/lab up"
            )

    def _read_layout(self) -> _SavedLayout:
        """Return the content of lab.json, which is empty before the first ``up``."""
        try:
            layout: _SavedLayout = json.loads((self.settings.state / "lab.json").read_text())
        except FileNotFoundError:
            return {}
        return layout

    def _resize(self, node_count: int) -> None:
        """Save the number of nodes. Stop any surplus hosts and delete their disks."""
        desired_names = {lab_host.name for lab_host in list_hosts(node_count)}
        disk.attach(self.settings)
        names_with_disk = {path.name for path in (self.settings.disk / "hosts").glob("[!.]*")}
        existing_names = names_with_disk | cgroups.list_host_names()
        for name in sorted(existing_names - desired_names):
            print_progress(f"{name} is no longer part of the lab")
            host.clean_up(self.settings, name)
            disk.discard(self.settings, disk.get_host_directory(self.settings, name))
        layout = _SavedLayout(
            nodes=node_count,
            family=self.settings.family,
            rocky_release=self.settings.rocky_release,
            has_workload_plane=self.settings.has_workload_plane,
        )
        (self.settings.state / "lab.json").write_text(json.dumps(layout))

    def _prepare_disk_and_network(self) -> None:
        disk.attach(self.settings)
        network.create(self.settings.family)

    def _launch_with_progress(self, hosts: Sequence[Host]) -> None:
        with report_step(f"starting {len(hosts)} hosts"):
            self._launch(hosts)

    def _launch(self, hosts: Sequence[Host]) -> None:
        """Start the hosts in parallel, and wait until they accept SSH connections."""
        if not hosts:
            return
        self._prepare_disk_and_network()
        machine.raise_inotify_limit()
        system = self._build_system()
        artifacts_bind = f"{self.artifacts}:{ARTIFACTS_ON_BOOTSTRAP}"

        def launch(lab_host: Host) -> None:
            binds = [artifacts_bind] if lab_host.is_bootstrap else []
            host.launch(self.settings, lab_host, system, binds)
            host.wait_until_ready(self.settings, lab_host)
            if self.settings.has_workload_plane:
                network.attach_to_workload_plane(lab_host.name)

        for_each(launch, hosts)

    def _list_all_host_names(self) -> list[str]:
        """Return the names of the lab's hosts and of former hosts that still have a cgroup."""
        names = {lab_host.name for lab_host in self.hosts}
        return sorted(names | cgroups.list_host_names())

    def _stop_all(self) -> None:
        names = self._list_all_host_names()
        if any(host.find_init_pid(name) for name in names):
            with report_step("stopping all hosts"):
                self._stop(names)
        else:
            self._stop(names)

    def _kill_all(self) -> None:
        for_each(lambda name: host.clean_up(self.settings, name), self._list_all_host_names())

    def _stop(self, names: Iterable[str]) -> None:
        def stop(name: str) -> None:
            if not host.stop(self.settings, name):
                print_progress(f"{name} did not power off in time and was killed")

        for_each(stop, names)


def _read_host_status(lab_host: Host) -> HostStatus:
    pid = host.find_init_pid(lab_host.name)
    return HostStatus(name=lab_host.name, address=str(lab_host.address), pid=pid)
