"""Remove the cluster from the host that the script runs on and print the changes as JSON. A second
call changes nothing.

The master sends the script to ``python3 -`` in one SSH call, like ``host_facts.py``. So it is one
file, uses only the standard library, and supports every Python from 3.6. Its only argument is the
request, with the mode: ``look`` inspects the host, ``withdraw`` stops the API server, ``retire``
resets the host. The script wipes only the paths listed below, never follows a symbolic link, and
never enters another mount. It empties the directories that a package owns, but keeps them: the
packages stay installed, so the next deployment would not create them again.
"""

import sys

# As root, Python would write compiled modules into a host's installation that has none. Salt's
# processes import this file too, and they must keep caching their bytecode.
if __name__ == "__main__":
    sys.dont_write_bytecode = True

import contextlib
import errno
import fcntl
import glob
import ipaddress
import json
import os
import re
import signal
import stat
import subprocess
import time

# The mark separates the answer from other output of a login shell.
MARK = "metalk8s-expand-retire:"

CA_KEY = "/etc/kubernetes/pki/ca.key"
# The wipe keeps this file: a blank host must refuse jobs of an older run, too.
EPOCH = "/etc/metalk8s/expand-epoch"
TURN = "/run/metalk8s-expand-retire.lock"
MANIFESTS = "/etc/kubernetes/manifests"
API_SERVER, API_PORT = MANIFESTS + "/kube-apiserver.yaml", 6443
KUBELET_UNIT = "/etc/systemd/system/kubelet.service"
# The kubelet of MetalK8s has its flags here.
KUBELET_FLAGS = "/var/lib/kubelet/kubeadm-flags.env"
MINION, MINION_DIRECTORY, MINION_ID = (
    "/etc/salt/minion",
    "/etc/salt/minion.d",
    "/etc/salt/minion_id",
)
MINION_OF_METALK8S = MINION_DIRECTORY + "/99-metalk8s.conf"
MASTER_KEY = "/etc/salt/pki/minion/minion_master.pub"
GRAINS = "/etc/salt/grains"
SUBNET = "/run/flannel/subnet.env"
BACKUPS = "/var/lib/metalk8s/backups"
DPKG_FILE_LISTS = "/var/lib/dpkg/info/*.list"

# The kubelet first, or it would restart what is stopped; the minion last, since it identifies the
# node.
SERVICES = ("kubelet", "containerd", "apiserver-proxy", "salt-minion")
# MetalK8s imports its image cache with these units. They start containerd, even if it is disabled.
IMAGE_CACHE_UNITS = (
    "containerd-image-preload.timer",
    "containerd-image-preload-boot.service",
    "containerd-image-preload.service",
)
# A host that is not a node may have these paths too, such as a backup for a bootstrap restore. They
# are not traces of a node, and are wiped only on a host that has the node's name.
AMBIGUOUS_PATHS = (
    BACKUPS,
    "/var/lib/image-cache",
    "/etc/sysconfig/containerd-image-preload",
    "/etc/systemd/system/containerd-image-preload-boot.service",
    "/etc/containerd/certs.d",
    "/etc/metalk8s/crypt",
    "/run/fluent-bit",
    # salt-ssh leaves the pillar here. That of a master has sa.key and the encryption key.
    "/var/tmp/.*_??????_salt",
)
# Files that the role states of this project or of MetalK8s, or the programs they run, create on a
# host. Programs, packages, archives and logs stay, since they hold no cluster data. Volumes stay:
# nothing below /var/lib/metalk8s/storage is listed. Files that identify the node go last, so that
# the next call recognizes and continues an interrupted wipe. "*" stands for the rest of a name.
PATHS = (
    *AMBIGUOUS_PATHS,
    "/etc/kubernetes",
    "/var/lib/etcd",
    "/var/lib/kubelet",
    # Podman keeps the addresses of its containers beside these.
    "/var/lib/cni/flannel",
    "/var/lib/cni/networks/cbr0",
    "/var/lib/cni/networks/k8s-pod-network",
    "/var/lib/cni/results/cbr0-*",
    # The runtime's own, which every sandbox has.
    "/var/lib/cni/results/cni-loopback-*",
    "/var/lib/cni/results/k8s-pod-network-*",
    "/etc/cni/net.d/10-flannel.conflist",
    "/etc/cni/net.d/10-calico.conflist",
    "/etc/cni/net.d/calico-kubeconfig",
    "/run/flannel",
    "/var/lib/calico",
    "/run/calico",
    "/run/nodeagent",
    "/var/lib/containerd",
    "/run/containerd",
    "/etc/containerd/config.toml",
    "/etc/crictl.yaml",
    "/etc/metalk8s/apiserver-proxy.cfg",
    "/etc/metalk8s/pki",
    "/var/lib/metalk8s/apiserver-proxy.conf",
    "/etc/modules-load.d/metalk8s.conf",
    "/etc/sysctl.d/60-metalk8s.conf",
    "/etc/sysctl.d/90-metalk8s.conf",
    "/etc/yum.repos.d/metalk8s-*.repo",
    "/etc/yum/vars/metalk8s_osmajorrelease",
    "/var/cache/salt/minion",
    "/run/salt/minion",
    "/etc/systemd/system/containerd.service.d/50-metalk8s.conf",
    "/etc/systemd/system/kubelet.service.d/09-standalone.conf",
    "/etc/systemd/system/kubelet.service.d/10-metalk8s.conf",
    "/etc/systemd/system/containerd.service",
    "/etc/systemd/system/apiserver-proxy.service",
    "/etc/systemd/system/salt-minion.service",
    "/etc/salt/minion.d/_schedule.conf",
    "/etc/salt/minion.d/beacons.conf",
    "/etc/salt/minion_id",
    "/etc/salt/pki/minion",
    "/etc/salt/minion.d/99-metalk8s.conf",
    "/etc/systemd/system/kubelet.service",
    "/etc/salt/minion",
)
# Files that ``names`` reads. They stay if another path could not be wiped, so that the next run
# identifies the node.
IDENTITY = (MINION_ID, MINION_OF_METALK8S, KUBELET_UNIT, MINION)
# Packages of the cluster. MetalK8s installs them and locks their versions.
PACKAGES = (
    "containerd",
    "containerd-image-preload",
    "containerd.io",
    "cri-tools",
    "imagecachectl",
    "kubectl",
    "kubelet",
    "metalk8s-sosreport",
    "runc",
    "salt",
    "salt-minion",
)
VERSION_LOCKS = ("/etc/dnf/plugins/versionlock.list", "/etc/yum/pluginconf.d/versionlock.list")
# kubelet-0:1.34.7-150500.1.1.* for dnf, 0:kubelet-1.34.7-150500.1.1.* for yum.
VERSION_LOCK = re.compile(
    r"^(?:\d+:)?({})-(?:\d+:)?\d[^-\s]*-[^-\s]+\s*$".format("|".join(map(re.escape, PACKAGES)))
)
# The wipe removes these directories, unless something else is in them.
SHARED_DIRECTORIES = ("/var/lib/cni/networks", "/var/lib/cni/results", "/var/lib/cni")
# An empty directory at these paths does not count as a trace.
DIRECTORIES = ("/var/lib/etcd", "/var/lib/kubelet", "/var/lib/containerd")
ETCD_DATA, ETCD_CONFIGURATION = "/var/lib/etcd", "/etc/kubernetes/etcd"
# The file beside etcd's configuration that names the mount point of its data.
MOUNT_RECORD = "data-mount"
# Mounts below these paths (not at them) belong to the kubelet and the runtime.
UNMOUNT = (
    "/var/lib/kubelet/pods",
    "/var/lib/kubelet/plugins",
    "/var/lib/containerd/tmpmounts",
    "/run/containerd",
    "/run/calico",
)
# Where the runtime keeps the network namespace of a Pod. Podman uses the same names.
NAMESPACE = re.compile(r"/run/netns/cni-[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}")
# mkfs creates this directory in a new file system.
LOST_AND_FOUND = "lost+found"
# The bridge of flannel's Pods, and its process.
BRIDGE, FLANNEL = "cni0", "flanneld"
INTERFACES = (BRIDGE, "flannel.1", "kube-ipvs0", "vxlan.calico", "vxlan-v6.calico")
CALICO = "/etc/cni/net.d/10-calico.conflist"
# The kernel makes this interface for IP-in-IP and never removes it.
TUNNEL = "tunl0"
# Chains, rules and sets of Calico and kube-proxy. The chains of the CNI plugin portmap are those of
# this network: Podman has such chains, too.
CHAIN = re.compile(r"(cali-|KUBE-)")
RULE = re.compile(r'(-j|-g) (cali-|KUBE-)|--comment "?cali:')
PORT_RULE = re.compile(r'name: \\?"(?:k8s-pod-network|cbr0)\\?" .*-j (CNI-[\w-]+)')
SET = re.compile(r"^(?:cali|KUBE-)\S*$", re.M)
# The kernel adds these words to a route, and takes none of them.
ROUTE_STATES = ("linkdown", "dead", "offload", "trap", "pervasive")
# Of kube-proxy and flannel.
TABLES = ("kube-proxy", "flannel-ipv4", "flannel-ipv6")
# Of the CNI plugin portmap, which Podman may use, too.
PORT_TABLE = "cni_hostport"
ENVIRONMENT = {
    "LC_ALL": "C",
    "PATH": "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin",
}
CTR = ("ctr", "--namespace", "k8s.io")
DEFAULTS = {
    "mode": "look",
    "node": "",
    "epoch": None,
    "master_key": "",
    # The networks of all Pods. The host may not know them.
    "pod_networks": (),
    "root": "",
    "seconds": 60,
    "grace": 5,
}


class Refused(Exception):
    """The host must not be changed further."""


class Host:
    """This host, its changes, the paths left and the failures, in order. ``root`` replaces /."""

    def __init__(self, request):
        self.request = dict(DEFAULTS, **request)
        self.root = self.request["root"]
        self.deadline = time.monotonic() + self.request["seconds"]
        self.changes = []
        # ``left`` is intended, ``failed`` is not.
        self.left = []
        self.failed = []
        self._package_paths = None

    def path(self, path):
        return self.root + path

    def read(self, path):
        """Return the text of a file, or an empty string."""
        try:
            with open(self.path(path), encoding="utf-8", errors="replace") as stream:
                return stream.read().strip()
        except OSError:
            return ""

    def exists(self, path):
        return os.path.lexists(self.path(path))

    def is_owned_by_package(self, path: str) -> bool:
        """Return whether a package owns a path, which is given as ``real`` returns it."""
        # Listing the files of all packages takes seconds, so it happens only when needed.
        if self._package_paths is None:
            self._package_paths = read_package_paths(self)
        return path in self._package_paths

    def command(self, *arguments, **options):
        """Return (exit code, output) of a program; the code is 127 if it is missing, 124 if it
        hangs. ``text`` is its input.

        The output is stdout alone, since a program may print warnings on stderr at any time. If the
        program fails, the output is its reason.
        """
        seconds = options.get("seconds", 20)
        try:
            done = subprocess.run(  # noqa: UP022 - Python 3.6 has no capture_output
                arguments,
                input=options.get("text", "").encode("utf-8"),
                stdout=subprocess.PIPE,
                stderr=subprocess.PIPE,
                env=dict(os.environ, **ENVIRONMENT),
                timeout=seconds,
                check=False,
            )
        except FileNotFoundError:
            return 127, arguments[0] + " does not exist"
        except subprocess.TimeoutExpired:
            return 124, arguments[0] + " did not end"
        output = (done.stderr.strip() or done.stdout) if done.returncode else done.stdout
        return done.returncode, output.decode("utf-8", "replace").strip()

    def mounts(self):
        """Return every mount point, as the kernel names it."""
        points = []
        for row in self.read("/proc/self/mountinfo").splitlines():
            points.append(unescaped(row.split()[4]))
        return points

    def processes(self, belongs):
        """Return the processes whose control groups and command line (as one text) ``belongs``
        accepts, never this one.
        """
        numbers = []
        for name in os.listdir(self.path("/proc")):
            if name.isdigit() and int(name) not in (os.getpid(), os.getppid(), 1):
                command = self.read(f"/proc/{name}/cmdline").replace("\0", " ")
                if belongs(self.read(f"/proc/{name}/cgroup"), command):
                    numbers.append(int(name))
        return numbers

    def until(self, holds, seconds):
        """Wait until the condition holds or the time is over. Return whether it holds."""
        end = min(time.monotonic() + seconds, self.deadline)
        while not holds():
            if time.monotonic() >= end:
                return False
            time.sleep(0.1)
        return True


def unescaped(path):
    """Return a path of mountinfo or fstab, where a space is written as ``\\040``."""
    return re.sub(r"\\([0-7]{3})", lambda match: chr(int(match.group(1), 8)), path)


# Inspection.


def look(host):
    """Return the identity of this host and the parts of a node that it holds."""
    return {
        "machine_id": host.read("/etc/machine-id"),
        "names": names(host),
        "master_key": host.read(MASTER_KEY),
        "authority": host.exists(CA_KEY),
        "api_server": host.exists(API_SERVER) or listens(host, API_PORT),
        "services": services(host),
        "traces": traces(host),
        "containers": len(containers(host)),
    }


def names(host):
    """Return the names of this host as a node and as a minion."""
    flags = host.read(KUBELET_UNIT) + "\n" + host.read(KUBELET_FLAGS)
    known = set(re.findall(r"--hostname-override[= ]([^\s\"'\\]+)", flags))
    texts = [host.read(MINION)]
    for path in sorted(glob.glob(host.path(MINION_DIRECTORY) + "/*.conf")):
        texts.append(host.read(path[len(host.root) :]))
    identifiers = re.findall(r"^id:\s*[\"']?([^\s\"'#]+)", "\n".join(texts), re.M)
    minion_id = identifiers[-1] if identifiers else host.read(MINION_ID)
    if minion_id:
        known.add(minion_id)
    return sorted(known)


def traces(host):
    """Return the paths from which a wipe would remove something."""
    mounts = mount_points(host)
    existing = [path for path in paths(host, include_ambiguous=False) if host.exists(path)]
    return [path for path in existing if holds(host, real(host, path), mounts)]


def paths(host, include_ambiguous: bool):
    """Return ``PATHS`` with each pattern replaced by the paths that match it."""
    listed = []
    for path in PATHS:
        if path in AMBIGUOUS_PATHS and not include_ambiguous:
            continue
        if "*" in path:
            listed += [each[len(host.root) :] for each in sorted(glob.glob(host.path(path)))]
        else:
            listed.append(path)
    return listed


def real(host, path):
    """Return a path as the kernel names it, with links resolved in all but its last part."""
    parent, name = os.path.split(host.path(path))
    return os.path.join(os.path.realpath(parent), name)


def read_package_paths(host: Host):
    """Return the paths at or below ``PATHS`` that an installed RPM or Debian package owns."""
    code, output = host.command("rpm", "--query", "--all", "--list")
    owned = output.splitlines()
    if code == 127:
        owned = []
    elif code:
        # The RPM database is unreadable. This is the one directory that MetalK8s cannot do without.
        owned = [MANIFESTS]
    for file_list in glob.glob(host.path(DPKG_FILE_LISTS)):
        owned += host.read(file_list[len(host.root) :]).splitlines()
    return {real(host, path) for path in owned if path.startswith(PATHS)}


def holds(host, path, mounts):
    """Return whether a path holds more than mounts and the empty directories that a wipe may keep
    (mount points, ``DIRECTORIES`` and those of packages). A new file system is empty.
    """
    if os.path.islink(path) or not os.path.isdir(path):
        return path not in mounts and not is_link_to_empty_disk(host, path, mounts)
    try:
        entries = [os.path.join(path, name) for name in os.listdir(path)]
    except OSError:
        return True
    entries = [each for each in entries if not is_of_file_system(each, mounts)]
    if not entries:
        return not (path in mounts or path.endswith(DIRECTORIES) or host.is_owned_by_package(path))
    return any(each not in mounts and holds(host, each, mounts) for each in entries)


def is_link_to_empty_disk(host, path, mounts):
    """Return whether one of ``DIRECTORIES`` is an operator's link to an empty directory."""
    if not (path.endswith(DIRECTORIES) and os.path.islink(path)):
        return False
    target = os.path.realpath(path)
    return is_empty(target) or (target in mounts and not holds(host, target, mounts))


def is_of_file_system(path, mounts):
    """Return whether a path is the empty directory ``lost+found`` of a mounted file system."""
    parent, name = os.path.split(path)
    return name == LOST_AND_FOUND and parent in mounts and is_empty(path)


def mount_points(host):
    """Return every mount point as a path below ``root``."""
    return {rooted(host, point) for point in host.mounts()}


def rooted(host, point):
    """Return a mount point as a path below ``root``."""
    is_below = host.root and point.startswith(host.root)
    return point if is_below else host.path(point)


def is_empty(path):
    try:
        return os.path.isdir(path) and not os.listdir(path)
    except OSError:
        return False


def unmounted(host, path, record):
    """Return the mount point at or above ``path`` that is not mounted, although the file ``record``
    or /etc/fstab names it; an empty string without one.
    """
    named = [host.read(record)]
    for line in host.read("/etc/fstab").splitlines():
        fields = line.split()
        if len(fields) > 1 and not fields[0].startswith("#"):
            named.append(unescaped(fields[1]).rstrip("/"))
    # The kernel names the target of a link.
    mounted, place = mount_points(host), os.path.realpath(host.path(path)) + "/"
    # The server of an unrelated mount may be gone, so only the ways to the path are resolved.
    for point in named:
        is_above = (path + "/").startswith(point + "/")
        target = os.path.realpath(host.path(point)) if is_above else host.path(point)
        if point.strip("/") and place.startswith(target + "/") and target not in mounted:
            return point
    return ""


def services(host):
    """Return the services that run or that start at the next boot."""
    return [name for name in SERVICES if is_in_use(host, name)]


def qualify_unit(name: str) -> str:
    """Return the full name of a systemd unit. A name without a type is that of a service."""
    return name if name.endswith((".service", ".timer")) else name + ".service"


def is_in_use(host, unit):
    """Return whether a service or timer runs or starts at the next boot."""
    code, output = host.command(
        "systemctl", "show", "--property=ActiveState,UnitFileState", qualify_unit(unit)
    )
    values = {}
    if not code:
        values = dict(line.split("=", 1) for line in output.splitlines() if "=" in line)
    active = values.get("ActiveState", "inactive") not in ("inactive", "failed")
    return active or values.get("UnitFileState") in ("enabled", "enabled-runtime")


def listens(host, port):
    """Return whether a process listens on a TCP port at any address."""
    rows = (host.read("/proc/net/tcp") + "\n" + host.read("/proc/net/tcp6")).splitlines()
    for row in rows:
        fields = row.split()
        if len(fields) > 3 and fields[3] == "0A" and fields[1].endswith(f":{port:04X}"):
            return True
    return False


def containers(host):
    """Return the containers of the runtime, an empty list while the runtime does not run."""
    code, output = host.command(*CTR, "containers", "list", "--quiet")
    return output.split() if code == 0 else []


# Admission.


def admit(host):
    """Refuse the host of the CA, the host of another node, and a run older than the last one on
    this host.
    """
    if host.exists(CA_KEY):
        raise Refused(f"{CA_KEY} exists: this host is the bootstrap node, which is never removed")
    known = names(host)
    if known and known != [host.request["node"]]:
        raise Refused("this host is {}, not {}".format(" and ".join(known), host.request["node"]))
    ours, theirs = (
        "".join(host.request["master_key"].split()),
        "".join(host.read(MASTER_KEY).split()),
    )
    if ours and theirs and ours != theirs:
        raise Refused(
            "the minion here has another Salt master: this host belongs to another cluster"
        )
    if not known and traces(host):
        raise Refused(
            "this host does not report the name {}, but it holds {}".format(
                host.request["node"], traces(host)[0]
            )
        )
    admit_epoch(host)


def admit_epoch(host):
    """Check the epoch as ``standalone/fence.py`` does. A call by hand has none and passes."""
    wanted = host.request["epoch"]
    if wanted is None:
        return
    path = host.path(EPOCH)
    os.makedirs(os.path.dirname(path), mode=0o755, exist_ok=True)
    directory = os.open(os.path.dirname(path), os.O_RDONLY | os.O_DIRECTORY)
    try:
        if not host.until(lambda: locked(directory), 5):
            raise Refused(f"another process has locked {EPOCH} for 5 s")
        text = host.read(EPOCH)
        if text and not (text.isdigit() and int(text) <= wanted):
            raise Refused(
                f"this run has the epoch {wanted}, but a run with the epoch {text[:40]} has already"
                " changed this host"
            )
        if text != str(wanted):
            write(path, f"{wanted}\n")
            os.fsync(directory)
    finally:
        os.close(directory)


def locked(descriptor):
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except OSError:
        return False
    return True


def write(path, text):
    """Write a file atomically, readable by root only."""
    temporary = os.path.join(os.path.dirname(path), f".{os.path.basename(path)}.new")
    descriptor = os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o600)
    with os.fdopen(descriptor, "w") as stream:
        os.fchmod(descriptor, 0o600)
        stream.write(text)
        stream.flush()
        os.fsync(descriptor)
    os.replace(temporary, path)


# The API server stops before its etcd member is removed.


def withdraw(host):
    """Remove the API server's manifest and wait until no process serves its port."""
    if host.exists(API_SERVER):
        os.unlink(host.path(API_SERVER))
        host.changes.append("removed " + API_SERVER)
    closed = lambda: not listens(host, API_PORT)  # noqa: E731
    if closed():
        return
    if not is_in_use(host, "kubelet") or not host.until(closed, host.request["seconds"] - 15):
        stop_containers(host, 'labels."io.kubernetes.container.name"==kube-apiserver')
    if not host.until(closed, 10):
        host.failed.append(f"a process still serves port {API_PORT}")
    else:
        host.changes.append("the API server has stopped")


def stop_containers(host, *filters):
    """Stop containers with SIGTERM, then SIGKILL, and delete them from the runtime."""
    code, output = host.command(*CTR, "containers", "list", "--quiet", *filters)
    chosen = output.split() if code == 0 else []
    for number in ("SIGTERM", "SIGKILL"):
        for name in running(host).intersection(chosen):
            host.command(*CTR, "tasks", "kill", "--signal", number, name)
        host.until(lambda: not running(host).intersection(chosen), host.request["grace"])
    for name in chosen:
        host.command(*CTR, "tasks", "delete", "--force", name)
        host.command(*CTR, "containers", "delete", name)
    if chosen:
        host.changes.append(f"removed {len(chosen)} containers")


def running(host):
    """Return the containers that have a process."""
    code, output = host.command(*CTR, "tasks", "list")
    rows = [line.split() for line in output.splitlines()] if code == 0 else []
    return {row[0] for row in rows if len(row) > 2 and row[2] in ("RUNNING", "PAUSED", "PAUSING")}


# The complete reset.


def retire(host):
    """Reset the host in an order in which no remaining part restarts a removed one."""
    networks, calico = pod_networks(host), host.exists(CALICO)
    missing = unmounted(host, ETCD_DATA, ETCD_CONFIGURATION + "/" + MOUNT_RECORD)
    if missing:
        host.left.append(
            f"{missing} is not mounted: the disk that belongs there may hold the data of the"
            " removed etcd member. Before the node is added again, mount it and empty it, or remove"
            " it from /etc/fstab"
        )
    # The name has to be read first, because the wipe removes it.
    is_node = bool(names(host))
    if not is_node and host.exists(BACKUPS):
        host.left.append(f"{BACKUPS}, because this host has no node name; backups hold the CA keys")
    for name in IMAGE_CACHE_UNITS:
        stop_service(host, name)
    take_manifests(host)
    stop_service(host, "kubelet")
    stop_containers(host)
    for name in SERVICES[1:]:
        stop_service(host, name)
    end_processes(host)
    unmount(host)
    forget_network(host, networks)
    if calico:
        forget_tunnel(host, networks)
    forget_rules(host)
    unlock_versions(host)
    forget_grains(host)
    listed = paths(host, include_ambiguous=is_node)
    units = [path for path in listed if path.startswith("/etc/systemd/") and host.exists(path)]
    for path in listed:
        # The next call finds the mounts below a link by that link alone.
        is_needed = path in IDENTITY or (path in DIRECTORIES and os.path.islink(host.path(path)))
        if not (host.failed and is_needed):
            wipe(host, path)
    for path in SHARED_DIRECTORIES:
        with contextlib.suppress(OSError):
            os.rmdir(host.path(path))
    if units:
        host.command("systemctl", "daemon-reload")
        host.command("systemctl", "reset-failed", *map(qualify_unit, SERVICES + IMAGE_CACHE_UNITS))
    name_packages(host)


def take_manifests(host):
    for path in sorted(glob.glob(host.path(MANIFESTS) + "/*")):
        if os.path.isfile(path):
            os.unlink(path)
            host.changes.append("removed " + path[len(host.root) :])


def stop_service(host, name):
    if not is_in_use(host, name):
        return
    code, output = host.command("systemctl", "disable", "--now", qualify_unit(name), seconds=60)
    if code:
        host.failed.append(f"{name} did not stop: {output[-200:]}")
    else:
        host.changes.append("stopped and disabled " + name)


def is_ours(groups, command):
    """Return whether a process is of a Pod, or of a service whose child processes outlive it."""
    if "containerd-shim" in command.partition(" ")[0] and "k8s.io" in command:
        return True
    return "kubepods" in groups or any(f"/{name}.service" in groups for name in SERVICES)


def end_processes(host):
    """Kill the processes that outlived the runtime or were never known to it."""
    numbers = host.processes(is_ours)
    if not numbers:
        return
    for number in numbers:
        kill(number)

    def gone():
        for left in host.processes(is_ours):
            kill(left)
        return not host.processes(is_ours)

    if host.until(gone, 20):
        host.changes.append(f"killed {len(numbers)} processes")
    else:
        host.failed.append(f"these processes did not end after SIGKILL: {host.processes(is_ours)}")


def kill(number):
    with contextlib.suppress(OSError):
        os.kill(number, signal.SIGKILL)


def unmount(host):
    """Unmount the mounts of the kubelet and the runtime, deepest first. Their data is stored
    elsewhere and stays.
    """
    # The kernel names the target of a link.
    below = tuple(os.path.realpath(host.path(path)) + "/" for path in UNMOUNT)
    used = network_namespaces(host)
    points = []
    for point in host.mounts():
        is_unused = NAMESPACE.fullmatch(point) and inode(host.path(point)) not in used
        if is_unused or rooted(host, point).startswith(below):
            points.append(point)
    for point in sorted(points, key=len, reverse=True):
        # Without --no-canonicalize, umount would stat the path and hang if a server is gone.
        code, output = host.command("umount", "--no-canonicalize", point)
        if code:
            code, output = host.command("umount", "--no-canonicalize", "--lazy", point)
        if code and point in host.mounts():
            host.failed.append(f"{point} is still mounted: {output[-200:]}")
        elif NAMESPACE.fullmatch(point):
            with contextlib.suppress(OSError):
                os.unlink(host.path(point))
    if points:
        host.changes.append(f"unmounted {len(points)} file systems")


def network_namespaces(host):
    """Return the network namespaces of all processes, as inodes."""
    numbers = [name for name in os.listdir(host.path("/proc")) if name.isdigit()]
    return {inode(host.path(f"/proc/{number}/ns/net")) for number in numbers} - {None}


def inode(path):
    """Return the inode of a path, or None."""
    try:
        return os.stat(path).st_ino
    except OSError:
        return None


# The node's network objects in the kernel.


def pod_networks(host):
    """Return the networks of all Pods: those of the request, and those of flannel's file."""
    texts = list(host.request["pod_networks"])
    texts += re.findall(r"^FLANNEL_(?:IPV6_)?NETWORK=(\S+)$", host.read(SUBNET), re.M)
    networks = []
    for text in texts:
        with contextlib.suppress(ValueError):
            network = ipaddress.ip_network(text, strict=False)
            # A network of all addresses would contain the routes of the host.
            if network.prefixlen and network not in networks:
                networks.append(network)
    return networks


def forget_network(host, networks):
    """Remove interfaces, routes to the Pods of other nodes, and the rules of Services."""
    for name in INTERFACES:
        remove_interface(host, name)
    for network in networks:
        remove_routes(host, network)
    code, output = host.command("nft", "list", "tables")
    for family, name in re.findall(r"^table (\S+) (\S+)$", output if code == 0 else "", re.M):
        if name in TABLES and host.command("nft", "delete", "table", family, name)[0] == 0:
            host.changes.append(f"removed the table {family} {name}")
        if name == PORT_TABLE:
            remove_port_rules(host, family, networks)


def remove_interface(host, name):
    if host.exists("/sys/class/net/" + name) and host.command("ip", "link", "delete", name)[0] == 0:
        host.changes.append("removed the interface " + name)


def remove_routes(host, network):
    """Remove the routes into a network of Pods."""
    found = routes(host, network)
    if not found:
        return
    text = "".join(f"route delete {route}\n" for route in found)
    output = host.command("ip", f"-{network.version}", "-force", "-batch", "-", text=text)[1]
    left = routes(host, network)
    if left:
        host.failed.append(f"{len(left)} routes to Pods stay: {output[-200:]}")
    if len(left) < len(found):
        host.changes.append(f"removed {len(found) - len(left)} routes to Pods")


def routes(host, network):
    """Return the routes into a network, except those that the kernel makes for an address: they
    belong to interfaces that stay.
    """
    listed = ("-oneline", "route", "show", "root", str(network))
    code, output = host.command("ip", f"-{network.version}", *listed)
    found = []
    for line in output.splitlines() if code == 0 else ():
        # The ways of a route with several follow a backslash.
        words = line.partition("\\")[0].split()
        if "kernel" not in words:
            found.append(" ".join(word for word in words if word not in ROUTE_STATES))
    return found


def remove_port_rules(host, family, networks):
    """Remove the rules that forward ports of the host to Pods, and the table if it has no other."""
    code, output = host.command("nft", "--handle", "list", "table", family, PORT_TABLE)
    chain, removed, others = "", 0, 0
    for line in output.splitlines() if code == 0 else ():
        words = line.split()
        if words[:1] == ["chain"]:
            chain = words[1]
        # The plugin gives each rule of a container the container's ID as comment.
        rule = re.search(r" comment .* # handle (\d+)$", line)
        if not rule:
            continue
        if not names_address(line, networks):
            others += 1
            continue
        rule_of = ("nft", "delete", "rule", family, PORT_TABLE, chain, "handle", rule.group(1))
        removed += host.command(*rule_of)[0] == 0
    if code == 0 and not others:
        host.command("nft", "delete", "table", family, PORT_TABLE)
        host.changes.append(f"removed the table {family} {PORT_TABLE}")
    elif removed:
        host.changes.append(f"removed {removed} rules of the table {family} {PORT_TABLE}")


def names_address(text, networks):
    """Return whether a text names an address in one of these networks."""
    for word in re.findall(r"[0-9a-fA-F:]*:[0-9a-fA-F:]+|\d+\.\d+\.\d+\.\d+", text):
        with contextlib.suppress(ValueError):
            address = ipaddress.ip_address(word)
            if any(address in network for network in networks):
                return True
    return False


def forget_tunnel(host, networks):
    """Remove the addresses of Calico's tunnel."""
    for network in networks:
        chosen = (f"-{network.version}", "address")
        code, output = host.command(
            "ip", "-oneline", *chosen, "show", "dev", TUNNEL, "to", str(network)
        )
        if code or not output:
            continue
        if host.command("ip", *chosen, "flush", "dev", TUNNEL, "to", str(network))[0] == 0:
            host.command("ip", "link", "set", TUNNEL, "down")
            host.changes.append("removed the addresses of the interface " + TUNNEL)


def forget_rules(host):
    """Remove the rules of the cluster from iptables one by one. All others stay untouched, with
    their counters.
    """
    for program in ("iptables", "ip6tables"):
        code, output = host.command(program + "-save")
        deletions, number = rules_to_delete(output.splitlines() if code == 0 else [])
        if not number:
            continue
        text = "\n".join(deletions) + "\n"
        code, output = host.command(program + "-restore", "--noflush", text=text)
        if code:
            host.failed.append(f"{program} keeps rules of the cluster: {output[-200:]}")
        else:
            host.changes.append(f"removed {number} rules of {program}")
    code, output = host.command("ipset", "list", "-name")
    for name in SET.findall(output if code == 0 else ""):
        if host.command("ipset", "destroy", name)[0] == 0:
            host.changes.append("removed the set " + name)


def rules_to_delete(lines):
    """Return the input of iptables-restore that deletes the rules and chains of the cluster, and
    their number.
    """
    port_chains = set()
    for line in lines:
        port_chains.update(PORT_RULE.findall(line))
    deletions, number = [], 0
    rules: list[str] = []
    chains: list[str] = []
    for line in lines:
        named = re.match(r"(?::|-A )(\S+)", line)
        chain = named.group(1) if named else ""
        if line.startswith("*"):
            table, rules, chains = line, [], []
        elif line == "COMMIT" and rules + chains:
            emptied = [f"-F {name}" for name in chains] + [f"-X {name}" for name in chains]
            deletions += [table, *rules, *emptied, line]
        elif chain and (CHAIN.match(chain) or chain in port_chains):
            # Emptying the chain deletes its rules.
            number += 1
            if line.startswith(":"):
                chains.append(chain)
        elif line.startswith("-A") and (RULE.search(line) or PORT_RULE.search(line)):
            number += 1
            rules.append("-D" + line[len("-A") :])
    return deletions, number


# The network of an earlier Node or cluster, on a host that joins. The minion calls these functions.


def other_network(host, own):
    """Return the interfaces of a Pod network that is not the node's.

    ``own`` is the network of the node's Pods, empty if it is unknown. While there is a kubelet,
    only the addresses of the bridge show another network: the Node was deleted, and has a new one.
    """
    present = [name for name in INTERFACES if host.exists("/sys/class/net/" + name)]
    if not is_in_use(host, "kubelet"):
        return present
    if not own or BRIDGE not in present:
        return []
    network = ipaddress.ip_network(own)
    addresses = bridge_addresses(host)
    return [] if all(address in network for address in addresses) else [BRIDGE]


def bridge_addresses(host):
    """Return the addresses of the bridge that the Pods of this host are connected to."""
    shown = ("address", "show", "dev", BRIDGE, "scope", "global")
    code, output = host.command("ip", "-oneline", *shown)
    found = re.findall(r" inet6? ([0-9a-fA-F.:]+)/", output if code == 0 else "")
    return [ipaddress.ip_address(address) for address in found]


def forget_other_network(host, own):
    """Remove the network of an earlier Node or cluster from the kernel."""
    if not is_in_use(host, "kubelet"):
        networks = pod_networks(host)
        forget_network(host, networks)
        forget_tunnel(host, networks)
        forget_rules(host)
    elif other_network(host, own):
        replace_network(host, ipaddress.ip_network(own))


def replace_network(host, own):
    """Let flannel and all Pods with an address start again, with addresses of the new network."""
    subnet = re.search(r"^FLANNEL_(?:IPV6_)?SUBNET=([^/\s]+)", host.read(SUBNET), re.M)
    if subnet and ipaddress.ip_address(subnet.group(1)) not in own:
        # Without this file no Pod starts. The next flannel writes it, and registers the network.
        os.unlink(host.path(SUBNET))
        for number in host.processes(lambda groups, line: "kubepods" in groups and FLANNEL in line):
            kill(number)
    remove_interface(host, BRIDGE)
    inodes = {inode(host.path(point)) for point in host.mounts() if NAMESPACE.fullmatch(point)}
    numbers = host.processes(lambda groups, line: "kubepods" in groups)
    connected = [one for one in numbers if inode(host.path(f"/proc/{one}/ns/net")) in inodes]
    for number in connected:
        kill(number)
    host.changes.append(f"ended {len(connected)} processes of Pods with addresses of that network")


# The node's packages and files.


def unlock_versions(host):
    """Remove the version locks of the cluster's packages, with the comments above them."""
    for path in VERSION_LOCKS:
        kept, unlocked = [], []
        for line in lines_of(host, path):
            match = VERSION_LOCK.match(line)
            if not match:
                kept.append(line)
                continue
            unlocked.append(match.group(1))
            while kept and kept[-1].startswith("# Added lock"):
                kept.pop()
        if unlocked and rewrite(host, path, kept):
            host.changes.append("unlocked the versions of " + ", ".join(sorted(unlocked)))


def forget_grains(host):
    """Remove MetalK8s's grains, the block of the key ``metalk8s``, and keep all others."""
    kept, inside, removed = [], False, 0
    for line in lines_of(host, GRAINS):
        inside = line.startswith("metalk8s:") or (inside and line[:1] in (" ", "\n"))
        removed += inside
        if not inside:
            kept.append(line)
    if removed and rewrite(host, GRAINS, kept):
        host.changes.append("removed the grains metalk8s from " + GRAINS)


def name_packages(host):
    """Name the packages of the cluster that stay installed."""
    code, output = host.command("rpm", "--query", "--all", "--queryformat", "%{NAME}\\n", *PACKAGES)
    installed = [line for line in output.splitlines() if line in PACKAGES] if code == 0 else []
    if installed:
        names = " ".join(sorted(set(installed)))
        host.left.append(f"the packages {names}; to remove them: dnf remove {names}")


def lines_of(host, path):
    """Return the lines of a file with their ends, none if it does not exist."""
    try:
        with open(host.path(path), encoding="utf-8", errors="surrogateescape") as stream:
            return stream.readlines()
    except OSError:
        return []


def rewrite(host, path, lines):
    """Replace the lines of a file atomically and return whether it worked; owner and mode stay."""
    full = os.path.realpath(host.path(path))
    temporary = full + ".new"
    try:
        before = os.stat(full)
        descriptor = os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o600)
        with os.fdopen(descriptor, "w", encoding="utf-8", errors="surrogateescape") as stream:
            stream.writelines(lines)
            os.fchown(descriptor, before.st_uid, before.st_gid)
            os.fchmod(descriptor, stat.S_IMODE(before.st_mode))
            stream.flush()
            os.fsync(descriptor)
        os.replace(temporary, full)
    except OSError as error:
        host.failed.append(f"{path}: {error.strerror}")
        return False
    return True


def wipe(host, path):
    """Remove a path and what is below it. Empty mount points and the directories of packages, and
    keep them; do not enter mounts below the path.
    """
    full = host.path(path)
    try:
        kind = os.lstat(full).st_mode
    except OSError:
        return
    mounts, place = mount_points(host), real(host, path)
    if is_link_to_empty_disk(host, place, mounts):
        return
    removed: list[str] = []
    if not stat.S_ISDIR(kind):
        if os.path.islink(full) and os.path.exists(full):
            host.left.append(f"{os.path.realpath(full)}, the target of the link {path}")
        take(host, place, mounts, removed, lambda: os.unlink(place))
    else:
        empty(host, place, mounts, removed)
        if place not in mounts and is_empty(place) and not host.is_owned_by_package(place):
            take(host, place, mounts, removed, lambda: os.rmdir(place))
    if removed:
        host.changes.append("wiped " + path)


def empty(host, directory, mounts, removed):
    """Remove the contents of a directory by its descriptor, so that no process can swap in a link
    meanwhile.
    """
    try:
        descriptor = os.open(directory, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW)
    except OSError as error:
        host.failed.append(f"{directory}: {error.strerror}")
        return
    try:
        clear(host, descriptor, directory, mounts, removed)
    finally:
        os.close(descriptor)


def clear(host, descriptor, directory, mounts, removed):
    device = os.fstat(descriptor).st_dev
    for name in sorted(os.listdir(descriptor)):
        path = os.path.join(directory, name)
        if is_of_file_system(path, mounts):
            continue
        status = os.stat(name, dir_fd=descriptor, follow_symlinks=False)
        is_directory = stat.S_ISDIR(status.st_mode)
        # A file of an overlay may report the device of its layer, so compare only directories.
        if path in mounts or (is_directory and status.st_dev != device):
            host.left.append(f"{path} is a mount point")
        elif is_directory:
            below = os.open(name, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW, dir_fd=descriptor)
            try:
                clear(host, below, path, mounts, removed)
            finally:
                os.close(below)
            if is_empty(path) and not host.is_owned_by_package(path):
                take(
                    host, path, mounts, removed, lambda name=name: os.rmdir(name, dir_fd=descriptor)
                )
        else:
            take(host, path, mounts, removed, lambda name=name: os.unlink(name, dir_fd=descriptor))


def take(host, path, mounts, removed, remove):
    """Remove one file or empty directory; record a failure in ``failed``."""
    if path in mounts:
        host.left.append(f"{path} is a mount point")
        return
    try:
        remove()
    except OSError as error:
        if error.errno != errno.ENOENT:
            host.failed.append(f"{path}: {error.strerror}")
    else:
        removed.append(path)


# Request and answer.


MODES = {"withdraw": withdraw, "retire": retire}


def work(host):
    """Execute the request and return the inspection, or changes, paths left, failures and the
    reason of a refusal.
    """
    if host.request["mode"] == "look":
        return look(host)
    refused = ""
    turn = os.open(host.path(TURN), os.O_RDWR | os.O_CREAT, 0o600)
    try:
        if not host.until(lambda: locked(turn), host.request["seconds"] / 2.0):
            raise Refused("an earlier command is still running on this host")
        admit(host)
        MODES[host.request["mode"]](host)
    except Refused as reason:
        refused = str(reason)
    finally:
        os.close(turn)
    return {"changes": host.changes, "left": host.left, "failed": host.failed, "refused": refused}


def main(arguments):
    """Print one line."""
    print(MARK + json.dumps(work(Host(json.loads(arguments[0]) if arguments else {}))), flush=True)


if __name__ == "__main__":
    main(sys.argv[1:])
