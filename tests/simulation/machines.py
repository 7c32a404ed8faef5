"""The machines, from whose software the rest of the simulated cluster follows."""

from __future__ import annotations

import base64
import errno
from dataclasses import dataclass, field

from metalk8s_expand.cluster.nodes import health, roles

MASTER_KEY = "the master's public key"
KUBELET_VERSION = "v1"
MINION = "salt-minion"
KUBELET = "kubelet"
# The static Pods of a role count as one program.
API_SERVER = roles.MASTER
ETCD = roles.ETCD
# It comes with the kubelet, but keeps running without it.
KUBE_PROXY = "kube-proxy"
PORTS = {6443: API_SERVER, 10250: KUBELET, 10256: KUBE_PROXY}
ETCD_PORT = 2379
SSH_ERRORS = {
    "time-out": errno.ETIMEDOUT,
    "no-route": errno.EHOSTUNREACH,
    "connection-refused": errno.ECONNREFUSED,
}


def build_host_key(seed):
    blob = b"\0\0\0\x0bssh-ed25519\0\0\0\x20" + seed.ljust(32)
    return f"ssh-ed25519 {base64.b64encode(blob).decode()}"


@dataclass(eq=False)
class Machine:
    """A machine at one address. It is blank at first."""

    address: str
    machine_id: str
    is_on: bool = True
    # When ``Cluster.power_on`` last started it.
    booted_at: float = 0.0
    boots: int = 0
    # When a reboot ends, and how long one takes.
    boots_at: float | None = None
    reboot_s: float = 60.0
    # The same for the shutdown before that, in which everything but the kubelet still responds.
    stops_at: float | None = None
    shutdown_s: float = 0.0
    stays_off: bool = False
    # Until when a program blocks a shutdown.
    inhibited_until: float = 0.0
    # What dnf needs-restarting prints.
    restart_advice: str = "Reboot is required to fully utilize these updates."
    # The file system at each path, and the paths that a boot does not mount.
    mounts: dict[str, str] = field(default_factory=dict)
    manual_mounts: tuple[str, ...] = ()
    # The ID of its minion, which is also the name of its kubelet.
    name: str | None = None
    installed: set[str] = field(default_factory=set)
    # The installed programs that stay down until a restart.
    stopped: set[str] = field(default_factory=set)
    # Those of them that a restart does not start either.
    disabled: set[str] = field(default_factory=set)
    # Whether its minion only starts after another installation.
    has_broken_minion: bool = False
    # A stopped program, which recovers just after a removal has found the node dead.
    starts_when_cordoned: str = ""
    # A kubelet creates its Node only once after each start.
    has_registered: bool = False
    # The UID of the workload's Pod that it runs.
    container: str | None = None
    # The etcd member whose data is on its disk.
    member_id: int | None = None
    # The addresses in its API proxy, and the names that a standalone proxy gives them.
    proxy: list[str] = field(default_factory=list)
    proxy_names: list[str] = field(default_factory=list)
    # Whether /var/lib/kubelet is a link, whose target survives a reset.
    lacks_systemd: bool = False
    # The facts that the preflight does not get in time, as if a mount hung.
    unknown_facts: tuple[str, ...] = ()
    # Overrides what the preflight finds.
    host_facts: dict = field(default_factory=dict)
    # The ID and the version in its os-release.
    system: str = "rocky 9.6"
    # Whether MetalK8s 133 has left its OS grains.
    has_old_grains: bool = False
    kubelet_version: str = KUBELET_VERSION
    # If set, a deployment installs this version of the kubelet.
    locked_version: str = ""
    # What MetalK8s's own check of the host finds.
    conflict: str = ""
    # "installed" and "wiped", in order.
    history: list[str] = field(default_factory=list)

    # The cause with which SSH fails although the machine is on.
    ssh_failure: str | None = None
    user: str = "root"
    # Whether the Salt master's connections to ``PORTS`` are dropped.
    is_firewalled: bool = False
    # If set, SSH only accepts the machine if this key is pinned.
    host_key: str | None = None

    # The requests to reset_host.py that ask for a change.
    requests: list[dict] = field(default_factory=list)
    # Why that script rejects them, and what it fails to do.
    refused: str = ""
    failed: list[str] = field(default_factory=list)
    # Overrides what the script finds, until a reset.
    facts: dict = field(default_factory=dict)
    copied_key: str | None = None

    def copy_to(self, address):
        """Return a running copy of its minion. A copied kubelet would not find its address."""
        copy = Machine(address, self.machine_id, copied_key=self.minion_key)
        copy.install_minion(self.name)
        return copy

    def runs(self, program):
        package = KUBELET if program == KUBE_PROXY else program
        return self.is_on and package in self.installed and program not in self.stopped

    def connect(self, port):
        """Return the error number of a connection from the Salt master."""
        if not self.is_on or (self.is_firewalled and port in PORTS):
            return errno.ETIMEDOUT
        if port == ETCD_PORT:
            return 0 if self.runs(ETCD) else errno.ECONNREFUSED
        if port in PORTS:
            return 0 if self.runs(PORTS[port]) else errno.ECONNREFUSED
        return SSH_ERRORS.get(self.ssh_failure, 0)

    def install_minion(self, name):
        if self.name is None:
            self.history.append("installed")
        self.name, self.has_broken_minion = name, False
        self.start(MINION)

    def start(self, *programs):
        self.installed.update(programs)
        self.stopped.difference_update(programs)
        self.disabled.difference_update(programs)

    @property
    def boot_id(self):
        return f"{self.boots:036x}"

    def boot(self):
        self.boots, self.boots_at, self.stops_at = self.boots + 1, None, None
        for path in self.manual_mounts:
            self.mounts.pop(path, None)
        self.is_on = True
        self.stopped = set(self.disabled)
        self.has_registered = False
        self.container = None

    def wipe(self):
        self.history.append("wiped")
        self.name = self.member_id = self.copied_key = None
        self.installed.clear()
        self.disabled.clear()
        self.proxy = []
        self.facts = {}
        self.boot()

    @property
    def minion_key(self):
        if self.copied_key:
            return self.copied_key
        return f"key {self.history.count('wiped')} of {self.machine_id} at {self.address}"

    @property
    def is_wiped(self):
        return not self.inspect()["traces"]

    @property
    def modes(self):
        return [request["mode"] for request in self.requests]

    def list_files(self):
        files = list(health.list_static_pod_manifests(sorted(self.installed)))
        if files:
            files.append("/etc/kubernetes/manifests")
        if MINION in self.installed:
            files.append("/etc/salt/pki/minion/minion.pem")
        if KUBELET in self.installed:
            files.append("/etc/kubernetes/kubelet.conf")
            files.append("/var/lib/kubelet/pki")
        if self.member_id:
            files += ["/var/lib/etcd/member", "/var/lib/etcd/member/wal"]
        return files

    def inspect(self):
        """Return what reset_host.py finds."""
        paths = {KUBELET: "/etc/kubernetes", MINION: "/etc/salt/pki"}
        return {
            "machine_id": self.machine_id,
            "addresses": [self.address],
            "names": [self.name] if self.name else [],
            "master_key": MASTER_KEY if self.name else "",
            "authority": False,
            "api_server": API_SERVER in self.installed,
            "services": sorted(self.installed & paths.keys()),
            "traces": [path for program, path in paths.items() if program in self.installed],
            "containers": 4 if KUBELET in self.installed else 0,
            "servers": [],
            "identity": "hash",
            "salt_ssh": [],
            "kept": [],
            **self.facts,
        }

    def respond(self, request):
        """Do what reset_host.py does."""
        facts = self.inspect()
        if request["mode"] == "look":
            return facts
        if request["mode"] == "clear":
            if self.name and self.name != request["node"]:
                return {"failed": [], "refused": f"this host is {self.name}"}
            self.has_old_grains &= request["keeps_os_grains"]
            return {"failed": self.failed, "refused": ""}
        self.requests.append(request)
        has_work = facts["services"] or facts["traces"] or facts["salt_ssh"]
        changes = ["something"] if has_work and not self.refused else []
        if changes and not self.failed:
            self.installed.discard(API_SERVER)
            if request["mode"] == "reset":
                self.wipe()
        return {"changes": changes, "left": [], "failed": self.failed, "refused": self.refused}
