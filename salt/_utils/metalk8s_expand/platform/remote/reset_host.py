"""Inspect this host, or remove the cluster from it, and print the result as JSON.

The master pipes this script to ``python3 -`` in a single SSH call, like ``host_facts.py``. So it
has to be one file that uses only the standard library and runs on Python 3.6 and later.

Its only argument is a JSON request (see ``DEFAULT_REQUEST``) with one of four modes:

* ``look`` inspects the host and changes nothing.
* ``clear`` deletes what would break the next deployment over salt-ssh.
* ``withdraw`` stops the API server.
* ``retire`` resets the host: it stops the cluster's services and deletes their files. A
  second call changes nothing.

The script only deletes the paths in ``PATHS``, and never enters another mount. If such a path is a
link to a directory, that directory is emptied; no other link is followed. It empties directories
that a package owns, but keeps them: the packages stay installed, so the next deployment would not
create them again.
"""

import sys

# Running as root, Python would add bytecode files to a host's installation that has none. Salt's
# processes also import this file, and they must keep caching their bytecode.
if __name__ == "__main__":
    sys.dont_write_bytecode = True

import contextlib
import fcntl
import fnmatch
import glob
import hashlib
import ipaddress
import json
import os
import re
import signal
import stat
import struct
import subprocess
import time

# Prefixes the response, to distinguish it from other output of a login shell.
MARK = "metalk8s-expand-retire:"

CA_KEY = "/etc/kubernetes/pki/ca.key"
# Holds the epoch of the newest run that has changed this host; see ``advance_epoch``. The reset
# keeps this file, because a reset host must also reject jobs from an older run.
EPOCH_FILE = "/etc/metalk8s/expand-epoch"
# Serializes the calls that change this host.
LOCK_FILE = "/run/metalk8s-expand-retire.lock"
# A reset cannot succeed unless it can write to these.
WRITTEN_DIRECTORIES = ("/etc", "/run", "/var/lib/kubelet", "/var/lib/etcd")
MANIFESTS = "/etc/kubernetes/manifests"
API_SERVER_MANIFEST = MANIFESTS + "/kube-apiserver.yaml"
API_SERVER_PORT = 6443
KUBELET_UNIT = "/etc/systemd/system/kubelet.service"
# Where MetalK8s stores the kubelet's flags.
KUBELET_FLAGS = "/var/lib/kubelet/kubeadm-flags.env"
KUBELET_KUBECONFIG = "/etc/kubernetes/kubelet.conf"
MINION_CONFIG = "/etc/salt/minion"
MINION_CONFIG_DIRECTORY = "/etc/salt/minion.d"
MINION_ID = "/etc/salt/minion_id"
METALK8S_MINION_CONFIG = MINION_CONFIG_DIRECTORY + "/99-metalk8s.conf"
# Salt logs the difference when it rewrites a file, so this has the key of each renewed kubeconfig.
MINION_LOG = "/var/log/salt/minion"
# logrotate appends a number or a date.
MINION_LOGS = (MINION_LOG, MINION_LOG + ".[0-9]*", MINION_LOG + "-[0-9]*")
# At these console levels, systemd's journal and syslog get the same lines.
VERBOSE_LOG_LEVELS = ("info", "profile", "debug", "trace", "garbage", "all")
# MetalK8s's plugin for sos copies the minion's logs into these.
SOS_REPORTS = "/var/tmp/sosreport-*"
MINION_KEYS = "/etc/salt/pki/minion"
MASTER_KEY = MINION_KEYS + "/minion_master.pub"
REPOSITORY_FILES = "/etc/yum.repos.d/metalk8s-*.repo"
REPOSITORY_VARIABLE = "/etc/yum/vars/metalk8s_osmajorrelease"
# salt-ssh leaves the pillar here. On a control-plane node, that includes sa.key and the key that
# encrypts Secrets. salt-ssh creates the directory again when it needs it.
SALT_SSH_DIRECTORIES = "/var/tmp/.*_??????_salt"
# Where our own runs have salt-ssh unpack Salt. It loads compiled modules from there, and hardened
# hosts mount /var/tmp with noexec. /opt has the CNI plugins, so it cannot be mounted that way.
THIN_DIRECTORY = "/opt/metalk8s-expand-salt-ssh"
GRAINS = "/etc/salt/grains"
GRAINS_CACHE = "/var/cache/salt/minion/grains.cache.p"
# Before 134, MetalK8s writes these lines on Rocky Linux, which Salt 3002 does not know. 134 deletes
# them: https://github.com/scality/metalk8s/pull/5014.
OS_GRAINS = ("os: CentOS", "os_family: RedHat")
FLANNEL_SUBNET_FILE = "/run/flannel/subnet.env"
BACKUPS = "/var/lib/metalk8s/backups"
FSTAB = "/etc/fstab"
# A node that serves a copy of the registry has its nginx configuration here, and mounts the ISOs
# of MetalK8s and of its Solutions in the other directory.
REGISTRY_CONFIG = "/var/lib/metalk8s/repositories"
ARCHIVE_MOUNTS = "/srv/scality"
DPKG_FILE_LISTS = "/var/lib/dpkg/info/*.list"

# In the order in which they are stopped. The kubelet is first, or it would restart the containers.
# The minion is last, because it identifies the node.
SERVICES = ("kubelet", "containerd", "apiserver-proxy", "salt-minion")
# MetalK8s 134 upgrades or restarts the minion from a transient unit, seconds after its states have
# returned. This command prints nothing once those units have ended.
MINION_UNIT_PREFIX = "metalk8s-salt-minion-"
LIST_MINION_UNITS = (
    *("systemctl", "list-units", "--plain", "--no-legend", "--state=active,activating"),
    MINION_UNIT_PREFIX + "*",
)
# MetalK8s imports its image cache with these units. They start containerd, even if it is disabled.
IMAGE_CACHE_UNITS = (
    "containerd-image-preload.timer",
    "containerd-image-preload-boot.service",
    "containerd-image-preload.service",
)
# A host that is not a node may have these paths too, such as a backup from which a bootstrap node
# is to be restored. They do not prove that the host was a node, and are only deleted on hosts whose
# kubelet or minion is configured with the node's name.
AMBIGUOUS_PATHS = (
    BACKUPS,
    REGISTRY_CONFIG,
    "/etc/salt/minion.d/99-metalk8s-local.conf",
    "/var/lib/image-cache",
    "/etc/sysconfig/containerd-image-preload",
    "/etc/systemd/system/containerd-image-preload-boot.service",
    "/etc/containerd/certs.d",
    "/etc/metalk8s/crypt",
    "/run/fluent-bit",
    SALT_SSH_DIRECTORIES,
    THIN_DIRECTORY,
    *MINION_LOGS,
    # A job that is killed while it writes a file leaves the new content here.
    "/tmp/__salt.tmp.*",
)
# Files that the role states of this project or of MetalK8s, or the programs they run, create on a
# host. Programs, packages, archives and other logs stay, since they hold no keys. Volumes stay:
# nothing below /var/lib/metalk8s/storage is listed. Files that identify the node go last, so that
# the next call recognizes and continues an interrupted reset. "*" stands for the rest of a name.
PATHS = (
    *AMBIGUOUS_PATHS,
    "/etc/kubernetes",
    "/var/lib/etcd",
    "/var/lib/kubelet",
    # Not all of /var/lib/cni: Podman stores the addresses of its containers there too.
    "/var/lib/cni/flannel",
    "/var/lib/cni/networks/cbr0",
    "/var/lib/cni/networks/k8s-pod-network",
    "/var/lib/cni/results/cbr0-*",
    # The runtime creates one of these for every Pod sandbox.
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
    REPOSITORY_FILES,
    REPOSITORY_VARIABLE,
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
# These show which node this is, and of which cluster. They are kept if another path could not be
# deleted, so that the next run can still identify the host.
IDENTITY_FILES = (MINION_ID, MINION_KEYS, METALK8S_MINION_CONFIG, KUBELET_UNIT, MINION_CONFIG)
# The packages that MetalK8s installs, and whose versions it locks.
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
VERSION_LOCK_FILES = ("/etc/dnf/plugins/versionlock.list", "/etc/yum/pluginconf.d/versionlock.list")
# kubelet-0:1.34.7-150500.1.1.* for dnf, 0:kubelet-1.34.7-150500.1.1.* for yum.
VERSION_LOCK_PATTERN = re.compile(
    r"^(?:\d+:)?({})-(?:\d+:)?\d[^-\s]*-[^-\s]+\s*$".format("|".join(map(re.escape, PACKAGES)))
)
# The reset removes these directories, unless something else is in them.
SHARED_DIRECTORIES = ("/var/lib/cni/networks", "/var/lib/cni/results", "/var/lib/cni")
# These may be on disks of their own. If they are empty, they do not show that the host was a node.
DATA_DIRECTORIES = ("/var/lib/etcd", "/var/lib/kubelet", "/var/lib/containerd")
ETCD_DATA = "/var/lib/etcd"
# Operators move these to other disks too.
ETCD_SUBDIRECTORIES = (ETCD_DATA + "/member/wal", ETCD_DATA + "/member")
# The names that the cluster puts into each directory. Nothing else shows that the target of a link
# is ours alone, so a reset refuses one with any other entry.
DIRECTORY_CONTENTS = {
    ETCD_DATA: "before-restore member restored stale-*",
    ETCD_DATA + "/member": "snap wal wal.tmp",
    ETCD_DATA + "/member/wal": "*.wal *.wal.broken [01].tmp",
    BACKUPS: "????????_??????.tar.gz",
    "/var/lib/kubelet": "*_state .kubelet-keep checkpoints config.yaml device-plugins image_manager"
    " instance-config.yaml kubeadm-flags.env pki plugins plugins_registry pod-resources pods",
    "/var/lib/containerd": "io.containerd.* tmpmounts",
    "/run/containerd": "containerd.sock* io.containerd.* runc s",
    "/var/lib/image-cache": "control-plane* worker*",
    "/var/cache/salt/minion": "*.p *_refresh accumulator extmods extrn_files file_backup"
    " file_lists files proc roots",
    "/var/lib/calico": "bird_ready endpoint-status mtu nodename",
    MINION_KEYS: "minion.pem minion.pub minion_master.pub",
    "/etc/kubernetes": "*.conf addons etcd kubelet.yaml manifests pki static-pods stopped",
}
NETWORK_FILE_SYSTEM = re.compile(r"nfs|cifs|smb|ceph|fuse\.(gluster|s3|ssh)|gfs|gpfs|lustre|ocfs")
ETCD_CONFIG_DIRECTORY = "/etc/kubernetes/etcd"
# The file in etcd's configuration directory that records the mount point of its data.
MOUNT_RECORD_NAME = "data-mount"
# Mounts below these paths (not at them) belong to the kubelet and the runtime.
POD_MOUNT_PARENTS = (
    "/var/lib/kubelet/pods",
    "/var/lib/kubelet/plugins",
    "/var/lib/containerd/tmpmounts",
    "/run/containerd",
    "/run/calico",
)
# Where the runtime keeps the network namespace of a Pod. Podman uses the same names.
NETNS_PATTERN = re.compile(r"/run/netns/cni-[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}")
# mkfs creates this directory in a new file system.
LOST_AND_FOUND = "lost+found"
# The bridge that Pods are connected to when the cluster uses flannel.
BRIDGE = "cni0"
FLANNEL_PROGRAM = "flanneld"
INTERFACES = (BRIDGE, "flannel.1", "kube-ipvs0", "vxlan.calico", "vxlan-v6.calico")
CALICO_CONFIG = "/etc/cni/net.d/10-calico.conflist"
# The kernel creates this interface for IP-in-IP and never removes it.
IPIP_INTERFACE = "tunl0"
# The iptables chains and rules of Calico and kube-proxy.
CHAIN_PATTERN = re.compile(r"(cali-|KUBE-)")
RULE_PATTERN = re.compile(r'(-j|-g) (cali-|KUBE-)|--comment "?cali:')
# A jump to a chain of the portmap CNI plugin. Podman has such chains too, so this matches the
# names of the cluster's networks.
PORTMAP_RULE_PATTERN = re.compile(r'name: \\?"(?:k8s-pod-network|cbr0)\\?" .*-j (CNI-[\w-]+)')
# iptables-save prints this instead of a table that it cannot parse, and still exits with 0.
SKIPPED_TABLE_PATTERN = re.compile(r"^# Table `(\w+)' (?:is|contains) incompatible", re.M)
# The IP sets of Calico and kube-proxy.
IPSET_PATTERN = re.compile(r"^(?:cali|KUBE-)\S*$", re.M)
# Flags that ``ip route show`` prints but ``ip route delete`` does not accept.
ROUTE_STATES = ("linkdown", "dead", "offload", "trap", "pervasive")
# The nftables tables of kube-proxy, Calico and flannel.
NFT_TABLES = ("kube-proxy", "calico", "calico-arp", "flannel-ipv4", "flannel-ipv6")
# The nftables table of the portmap CNI plugin, which Podman may also use.
NFT_PORTMAP_TABLE = "cni_hostport"
ENVIRONMENT = {
    "LC_ALL": "C",
    "PATH": "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin",
}
CTR = ("ctr", "--namespace", "k8s.io")

# The exit codes of ``Host.run`` for a timeout and for a missing program, as in a shell.
EXIT_TIMEOUT = 124
EXIT_NOT_FOUND = 127
# The state of a listening socket in /proc/net/tcp.
TCP_LISTEN = "0A"
OPEN_DIRECTORY_FLAGS = os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW
MAX_OUTPUT_LENGTH = 200
# One cause, such as a disk that has become read-only, can fail for every file.
MAX_FAILURES = 20
# The ioctl of lsattr, and the flags that keep even root from deleting a file.
FS_IOC_GETFLAGS = 0x80086601
FILE_FLAGS = {0x10: "immutable (chattr +i)", 0x20: "append-only (chattr +a)"}

COMMAND_TIMEOUT_S = 20
SERVICE_STOP_TIMEOUT_S = 60
EPOCH_LOCK_TIMEOUT_S = 5
PORT_CLOSE_TIMEOUT_S = 10
KILL_TIMEOUT_S = 20
# The kernel may need a moment to release an object after the last rule that used it is deleted.
BUSY_TIMEOUT_S = 1

DEFAULT_REQUEST = {
    "mode": "look",
    # The name of the node that the master expects on this host.
    "node": "",
    # The fencing token of the run's lock.
    "epoch": None,
    # The public key of the Salt master that sends the request.
    "master_key": "",
    # The ``identity`` from the inspection in which the master recognized this host as its own.
    "identity": "",
    # The cluster's Pod CIDRs, which the host may not know.
    "pod_networks": (),
    # The directories that the master's salt-ssh uses for the node's SSH user.
    "thin_directories": (),
    # Whether the saltenv that is about to be deployed may rely on ``OS_GRAINS``.
    "keeps_os_grains": True,
    # A directory to use instead of /, for tests.
    "root": "",
    # The time limit for all waits together.
    "seconds": 60,
    # How many seconds containers get to exit after each signal.
    "grace": 5,
}


class RequestRejectedError(Exception):
    """The script refuses to change this host, for example because it is a different node."""


class Host:
    """Access to this host's files, commands and processes, for one request from the Salt master.

    It also collects the messages for the response: what was changed, what was deliberately left in
    place, and what failed.
    """

    def __init__(self, request):
        self.request = dict(DEFAULT_REQUEST, **request)
        self.root = self.request["root"]
        self.deadline = time.monotonic() + self.request["seconds"]
        # What was changed, in order.
        self.changes = []
        # What was deliberately left in place.
        self.left = []
        # The commands that those messages suggest.
        self.suggested_commands = []
        # What should have been changed but could not.
        self.failed = []
        self._package_paths = None

    def add_root(self, path):
        """Prefix an absolute path with ``self.root``, which is empty except in tests."""
        return self.root + path

    def strip_root(self, path):
        return path[len(self.root) :]

    def read(self, path):
        """Return the stripped content of a file, or an empty string if it is unreadable."""
        try:
            with open(self.add_root(path), encoding="utf-8", errors="replace") as stream:
                return stream.read().strip()
        except OSError:
            return ""

    def exists(self, path):
        return os.path.lexists(self.add_root(path))

    def glob(self, pattern):
        """Return the sorted host paths that match a pattern."""
        return [self.strip_root(path) for path in sorted(glob.glob(self.add_root(pattern)))]

    def is_owned_by_package(self, path: str) -> bool:
        """Return whether an installed RPM or Debian package owns a path that is to be deleted.

        Only paths at or below those in ``PATHS`` are known. Symlinks in the parent directories of
        ``path`` must already be resolved, as ``resolve_parent`` does.
        """
        # Listing the files of all packages takes seconds, so it happens only when needed.
        if self._package_paths is None:
            self._package_paths = read_package_paths(self)
        return path in self._package_paths

    def run(self, *arguments, stdin="", timeout_s=COMMAND_TIMEOUT_S):
        """Run a program, and return its exit code and output.

        On success the output is only stdout, since a program may print warnings on stderr at any
        time. On failure it is the error message. As in a shell, the exit code is 127 for a missing
        program and 124 for a timeout.
        """
        try:
            process = subprocess.run(  # noqa: UP022 - Python 3.6 has no capture_output
                arguments,
                input=stdin.encode("utf-8"),
                stdout=subprocess.PIPE,
                stderr=subprocess.PIPE,
                env=dict(os.environ, **ENVIRONMENT),
                timeout=timeout_s,
                check=False,
            )
        except FileNotFoundError:
            return EXIT_NOT_FOUND, arguments[0] + " does not exist"
        except subprocess.TimeoutExpired:
            return EXIT_TIMEOUT, arguments[0] + " timed out"
        output = process.stdout
        if process.returncode and process.stderr.strip():
            output = process.stderr.strip()
        return process.returncode, output.decode("utf-8", "replace").strip()

    def try_delete(self, *arguments):
        """Run a program that deletes a network object. Record a failure, and return False then."""
        code, output = self.run(*arguments)
        if code and not self.wait_until(lambda: self.run(*arguments)[0] == 0, BUSY_TIMEOUT_S):
            command = " ".join(arguments)
            self.failed.append(f"{command}: {truncate_output(output)}; a reboot also removes it")
            return False
        return True

    def record_file_error(self, path: str, error: OSError) -> None:
        """Record a failure with the mount and the flags, which explain what the error does not."""
        if len(self.failed) >= MAX_FAILURES:
            return
        parent = os.path.realpath(os.path.dirname(path))
        facts = [describe_mount(self, path), *describe_flags(path), *describe_flags(parent)]
        failure = f"{self.strip_root(path)}: {error.strerror}"
        self.failed.append("; ".join(filter(None, [failure, *facts])))

    def list_objects(self, *arguments):
        """Run a program that lists network objects, and return its output or an empty string.

        A failure is only noted, because the kernel may not support that kind of object.
        """
        code, output = self.run(*arguments)
        if code not in (0, EXIT_NOT_FOUND):
            command = " ".join(arguments)
            self.left.append(f"anything that {command} failed to list: {truncate_output(output)}")
        return "" if code else output

    def read_output(self, *arguments):
        """Run a program, and return its output, or an empty string if it fails."""
        code, output = self.run(*arguments)
        return output if code == 0 else ""

    def list_mounts(self):
        """Return every mount point, as the kernel reports it."""
        rows = self.read("/proc/self/mountinfo").splitlines()
        return [unescape_mount_path(row.split()[4]) for row in rows]

    def list_pids(self):
        return [int(name) for name in os.listdir(self.add_root("/proc")) if name.isdigit()]

    def find_processes(self, matches):
        """Return the IDs of the processes for which ``matches(cgroups, command_line)`` is true.

        This process, its parent and init are never included.
        """
        pids = []
        for pid in self.list_pids():
            if pid in (os.getpid(), os.getppid(), 1):
                continue
            command_line = self.read(f"/proc/{pid}/cmdline").replace("\0", " ")
            if matches(self.read(f"/proc/{pid}/cgroup"), command_line):
                pids.append(pid)
        return pids

    def wait_until(self, condition, timeout_s):
        """Poll until ``condition()`` is true, and return whether that happened in time.

        The wait ends after ``timeout_s``, or earlier if the script's overall time limit expires.
        """
        deadline = min(time.monotonic() + timeout_s, self.deadline)
        while not condition():
            if time.monotonic() >= deadline:
                return False
            time.sleep(0.1)
        return True


def unescape_mount_path(path):
    """Decode a path from mountinfo or fstab, where a space is written as ``\\040``."""
    return re.sub(r"\\([0-7]{3})", lambda match: chr(int(match.group(1), 8)), path)


def describe_mount(host: Host, path: str) -> str:
    fields = find_mount(host, path)
    if not fields:
        return ""
    # After a disk error, only the options of the file system itself say "ro".
    options = f"{fields[-3]}, {fields[5]}, {fields[-1]}"
    return f"it is on the mount {unescape_mount_path(fields[4])} ({options[:MAX_OUTPUT_LENGTH]})"


def find_mount(host: Host, path: str) -> "list[str]":
    """Return the fields of the row of mountinfo that a path is on, if there is one."""
    resolved_path = os.path.realpath(path) + "/"
    found = []
    # A later mount hides the earlier ones at and below its mount point.
    for row in host.read("/proc/self/mountinfo").splitlines():
        point = ensure_root(host, unescape_mount_path(row.split()[4]))
        if resolved_path.startswith(point.rstrip("/") + "/"):
            found = row.split()
    return found


def describe_flags(path):
    try:
        # Opening a device can have side effects.
        if not (os.path.isfile(path) or os.path.isdir(path)):
            return []
        descriptor = os.open(path, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK)
        try:
            [flags] = struct.unpack_from("I", fcntl.ioctl(descriptor, FS_IOC_GETFLAGS, bytes(8)))
        finally:
            os.close(descriptor)
    except OSError:
        return []
    return [f"{path} is {name}" for flag, name in FILE_FLAGS.items() if flags & flag]


def format_count(count, singular, plural=""):
    """Format a number with its noun: ``1 route``, ``2 routes``."""
    noun = singular if count == 1 else plural or singular + "s"
    return f"{count} {noun}"


def truncate_output(output):
    return output[-MAX_OUTPUT_LENGTH:]


# Inspecting the host


def inspect_host(host):
    """Return the identity of this host, and which parts of a node are present on it."""
    names = read_node_names(host)
    return {
        "uid": os.geteuid(),
        "addresses": [str(address) for address in read_addresses(host)],
        "read_only": [path for path in WRITTEN_DIRECTORIES if is_read_only(host, path)],
        "machine_id": host.read("/etc/machine-id"),
        "names": names,
        "master_key": host.read(MASTER_KEY),
        "authority": host.exists(CA_KEY),
        "api_server": host.exists(API_SERVER_MANIFEST) or is_listening(host, API_SERVER_PORT),
        "services": [name for name in SERVICES if is_running_or_enabled(host, name)],
        "traces": find_cluster_paths(host),
        "containers": len(list_containers(host)),
        "servers": read_server_addresses(host),
        "identity": compute_identity(host),
        "salt_ssh": find_salt_ssh_directories(host),
        "kept": predict_kept_data(host),
        "shared_links": describe_shared_links(host, expand_paths(host, bool(names))),
    }


def is_read_only(host: Host, path: str) -> bool:
    """Return whether a path is on a read-only filesystem, as it may be after a disk error."""
    try:
        return bool(os.statvfs(host.add_root(path)).f_flag & os.ST_RDONLY)
    except OSError:
        return False


def find_salt_ssh_directories(host):
    """Return the directories of salt-ssh that a reset deletes.

    A host without a node name may not be ours, so those of other users and masters stay there.
    """
    paths = host.glob(SALT_SSH_DIRECTORIES)
    if not read_node_names(host):
        paths = [path for path in paths if path in host.request["thin_directories"]]
    return paths + host.glob(THIN_DIRECTORY)


def compute_identity(host):
    """Return a hash of the facts from which the master decides whether this host is its own."""
    facts = [
        host.read("/etc/machine-id"),
        host.read(MASTER_KEY),
        read_node_names(host),
        read_server_addresses(host),
    ]
    return hashlib.sha256(json.dumps(facts).encode()).hexdigest()


def read_minion_option(host, name):
    """Return the value of a scalar option in the minion's configuration, or an empty string."""
    paths = [MINION_CONFIG, *host.glob(MINION_CONFIG_DIRECTORY + "/*.conf")]
    config = "\n".join(host.read(path) for path in paths)
    values = re.findall(rf"^{name}:\s*[\"']?([^\s\"'#]+)", config, re.M)
    return values[-1] if values else ""


def read_server_addresses(host):
    """Return the address of the minion's master, or else those of MetalK8s's repositories."""
    master = read_minion_option(host, "master")
    if master:
        return [master]
    repositories = "\n".join(host.read(path) for path in host.glob(REPOSITORY_FILES))
    return sorted(set(re.findall(r"^baseurl\s*=\s*https?://([^\s:/]+)", repositories, re.M)))


def read_node_names(host):
    """Return the kubelet's node name and the minion ID, without duplicates."""
    kubelet_flags = host.read(KUBELET_UNIT) + "\n" + host.read(KUBELET_FLAGS)
    names = set(re.findall(r"--hostname-override[= ]([^\s\"'\\]+)", kubelet_flags))

    minion_id = read_minion_option(host, "id") or host.read(MINION_ID)
    if minion_id:
        names.add(minion_id)
    return sorted(names)


def find_cluster_paths(host):
    """Return the paths of Kubernetes and Salt files that show that this host is or was a node.

    These are the entries of ``PATHS`` that are not empty, except those that any host may have.
    """
    mounts = read_mount_points(host)
    found = []
    for path in expand_paths(host, include_ambiguous=False):
        location, kept = locate(host, path, mounts)
        if os.path.lexists(location) and has_content(host, location, kept):
            found.append(path)
    return found


def expand_paths(host, include_ambiguous: bool):
    """Return the paths to delete: ``PATHS``, with each glob pattern replaced by its matches.

    ``include_ambiguous`` includes the paths that a host may have without ever having been a node.
    """
    paths = [path for path in ETCD_SUBDIRECTORIES if is_directory_link(host, path)]
    for path in PATHS:
        if path in AMBIGUOUS_PATHS and not include_ambiguous:
            continue
        if "*" in path:
            paths += host.glob(path)
        else:
            paths.append(path)
    return paths


def resolve_parent(host, path):
    """Return a path with the symlinks in its parent directories resolved, as in the mount table."""
    parent, name = os.path.split(host.add_root(path))
    return os.path.join(os.path.realpath(parent), name)


def read_package_paths(host: Host):
    """Return the paths that an RPM or Debian package owns, among ``PATHS``."""
    code, output = host.run("rpm", "--query", "--all", "--list")
    owned = output.splitlines()
    if code == EXIT_NOT_FOUND:
        owned = []
    elif code:
        # The RPM database is unreadable. Keep at least the one package directory that MetalK8s
        # needs in order to deploy this host again.
        owned = [MANIFESTS]
    for file_list in host.glob(DPKG_FILE_LISTS):
        owned += host.read(file_list).splitlines()
    return {resolve_parent(host, path) for path in owned if path.startswith(PATHS)}


def has_content(host, path, mounts):
    """Return whether a reset of a path would delete anything at or below it.

    Mounts do not count, nor do the empty directories that a reset may keep: mount points,
    ``DATA_DIRECTORIES`` and those of packages. A newly created file system counts as empty, and so
    does a directory with only hidden entries, such as the kubelet package's .kubelet-keep.
    """
    if os.path.islink(path) or not os.path.isdir(path):
        return path not in mounts
    try:
        entries = [os.path.join(path, name) for name in os.listdir(path) if name[0] != "."]
    except OSError:
        return True
    entries = [entry for entry in entries if not is_empty_lost_and_found(entry, mounts)]
    if not entries:
        may_stay = path in mounts or path.endswith(DATA_DIRECTORIES)
        return not may_stay and not host.is_owned_by_package(path)
    return any(entry not in mounts and has_content(host, entry, mounts) for entry in entries)


def is_directory_link(host, path):
    """Return whether an operator has moved a directory elsewhere. That disk may be unmounted."""
    full_path = host.add_root(path)
    # Any user can create a link in these directories.
    if not os.path.islink(full_path) or path.startswith(("/tmp/", "/var/tmp/")):
        return False
    return os.path.isdir(full_path) or path in DIRECTORY_CONTENTS


def locate(host, path, mounts):
    """Return where the content of a path really is, and the mount points to wipe it with.

    The target of a link counts as a mount point: it is emptied, and kept for the next deployment.
    """
    if not is_directory_link(host, path):
        return resolve_parent(host, path), mounts
    target = os.path.realpath(host.add_root(path))
    return target, mounts | {target}


def describe_shared_links(host, paths):
    """Describe each of these paths that leads to a directory that may not be ours alone."""
    descriptions = []
    for path in paths:
        is_link = is_directory_link(host, path)
        target = os.path.realpath(host.add_root(path))
        mount = find_mount(host, target) if is_link or path in DIRECTORY_CONTENTS else []
        is_remote = mount and mount[4] != "/" and NETWORK_FILE_SYSTEM.match(mount[-3])
        if not (is_link or (is_remote and os.path.isdir(target))):
            continue
        try:
            names = set(os.listdir(target)) - {LOST_AND_FOUND}
        except OSError as error:
            # If its disk is not mounted, the data would be back after the next boot.
            descriptions.append(f"{path} is a link to {target}: {error.strerror}")
            continue
        if names and is_remote:
            # The files of other hosts would have the same names.
            descriptions.append(f"{path} is on {mount[-3]}, which other hosts may share")
            continue
        for pattern in DIRECTORY_CONTENTS.get(path, "").split():
            names.difference_update(fnmatch.filter(names, pattern))
        if names:
            listed = ", ".join(sorted(names))[:MAX_OUTPUT_LENGTH]
            descriptions.append(f"{path} is a link to {target}, which also holds {listed}")
    return descriptions


def predict_kept_data(host):
    """Describe the mounts that a reset would leave in place."""
    mounts = read_mount_points(host)
    pod_parents = resolve_pod_mount_parents(host)
    other_mounts = sorted(point for point in mounts if not point.startswith(pod_parents))
    kept = []
    for path in expand_paths(host, include_ambiguous=True):
        prefix = locate(host, path, mounts)[0] + "/"
        kept += [f"the mount {point}" for point in other_mounts if point.startswith(prefix)]
    return kept


def resolve_pod_mount_parents(host):
    """Return the prefixes of the Pods' mounts, with symlinks resolved as in the mount table."""
    return tuple(os.path.realpath(host.add_root(path)) + "/" for path in POD_MOUNT_PARENTS)


def is_empty_lost_and_found(path, mounts):
    """Return whether a path is the empty ``lost+found`` directory of a mounted file system."""
    parent, name = os.path.split(path)
    return name == LOST_AND_FOUND and parent in mounts and is_empty_directory(path)


def is_empty_directory(path):
    try:
        return os.path.isdir(path) and not os.listdir(path)
    except OSError:
        return False


def read_mount_points(host):
    """Return all mount points as a set, prefixed with ``host.root`` (empty outside tests)."""
    return {ensure_root(host, point) for point in host.list_mounts()}


def ensure_root(host, point):
    """Prefix a mount point with ``host.root`` (empty outside tests), unless it already has it."""
    if host.root and point.startswith(host.root):
        return point
    return host.add_root(point)


def find_missing_mount(host, path, record_file):
    """Return a mount point at or above ``path`` that should be mounted but is not.

    The expected mount points are those in /etc/fstab, and the one whose path is stored in the file
    ``record_file``. Return an empty string if none is missing.
    """
    expected_points = [host.read(record_file)]
    for line in host.read(FSTAB).splitlines():
        fields = line.split()
        if len(fields) > 1 and not fields[0].startswith("#"):
            expected_points.append(unescape_mount_path(fields[1]).rstrip("/"))

    mounts = read_mount_points(host)
    # The kernel reports mount points with symlinks resolved.
    resolved_path = os.path.realpath(host.add_root(path)) + "/"
    for point in expected_points:
        target = host.add_root(point)
        # Only resolve ancestors of the path: the server of an unrelated mount may be unreachable.
        if (path + "/").startswith(point + "/"):
            target = os.path.realpath(target)
        if point.strip("/") and resolved_path.startswith(target + "/") and target not in mounts:
            return point
    return ""


def qualify_unit(name: str) -> str:
    """Return the full name of a systemd unit. A name without a suffix refers to a service."""
    return name if name.endswith((".service", ".timer")) else name + ".service"


def is_running_or_enabled(host, unit):
    """Return whether a systemd service or timer is running or enabled.

    If systemd cannot tell, the failure is recorded and the unit counts as running.
    """
    code, output = host.run(
        "systemctl", "show", "--property=ActiveState,UnitFileState", qualify_unit(unit)
    )
    if code not in (0, EXIT_NOT_FOUND):
        host.failed.append(f"cannot tell whether {unit} is running: {truncate_output(output)}")
        return True
    properties = dict(line.split("=", 1) for line in output.splitlines() if "=" in line)
    is_active = properties.get("ActiveState", "inactive") not in ("inactive", "failed")
    is_enabled = properties.get("UnitFileState") in ("enabled", "enabled-runtime")
    return is_active or is_enabled


def is_listening(host, port):
    sockets = host.read("/proc/net/tcp") + "\n" + host.read("/proc/net/tcp6")
    for row in sockets.splitlines():
        fields = row.split()
        if len(fields) > 3 and fields[3] == TCP_LISTEN and fields[1].endswith(f":{port:04X}"):
            return True
    return False


def list_containers(host, *filters):
    """Return the IDs of containerd's Kubernetes containers. There are none while it is down."""
    return host.read_output(*CTR, "containers", "list", "--quiet", *filters).split()


# Validating the request


def validate_request(host):
    """Raise RequestRejectedError unless the Salt master's request may change this host.

    The request is rejected if the host has the CA's private key, if it is a different node or
    belongs to another cluster, if a reset would delete foreign files behind a link, or if a command
    that started later on the master has already changed it. To detect that last case, the sequence
    number of an accepted request is stored on the host; see ``advance_epoch``.
    """
    node = host.request["node"]
    if host.exists(CA_KEY):
        raise RequestRejectedError(
            f"{CA_KEY} exists: this host is the bootstrap node, which is never removed"
        )

    validate_node_name(host)
    names = read_node_names(host)

    requesting_key = "".join(host.request["master_key"].split())
    trusted_key = "".join(host.read(MASTER_KEY).split())
    if requesting_key and trusted_key and requesting_key != trusted_key:
        raise RequestRejectedError(
            "the minion here has another Salt master: this host belongs to another cluster"
        )

    identity = host.request["identity"]
    if identity and identity != compute_identity(host):
        raise RequestRejectedError("this host's identity has changed since it was inspected")
    if names and requesting_key and not (trusted_key or identity):
        raise RequestRejectedError("nothing shows that this host belongs to this cluster")

    if not names and not (identity and read_server_addresses(host)):
        cluster_paths = find_cluster_paths(host)
        if cluster_paths:
            raise RequestRejectedError(
                f"this host does not report the name {node}, but it holds {cluster_paths[0]}"
            )
    shared_links = describe_shared_links(host, expand_paths(host, bool(names)))
    if shared_links:
        raise RequestRejectedError("; ".join(shared_links))
    advance_epoch(host)


def validate_node_name(host: Host) -> None:
    node = host.request["node"]
    names = read_node_names(host)
    if names and names != [node]:
        raise RequestRejectedError(f"this host is {' and '.join(names)}, not {node}")


def advance_epoch(host):
    """Store the request's epoch on this host, or raise RequestRejectedError if it is outdated.

    The epoch is a fencing token: a number that grows with each run that takes the cluster-wide
    lock. Comparing it keeps a run that has lost the lock from changing a host after a newer run
    has. ``host/fence.py`` does the same for minion jobs. A manual call has no epoch, and is
    accepted.
    """
    epoch = host.request["epoch"]
    if epoch is None:
        return
    path = host.add_root(EPOCH_FILE)
    os.makedirs(os.path.dirname(path), mode=0o755, exist_ok=True)
    directory_fd = os.open(os.path.dirname(path), os.O_RDONLY | os.O_DIRECTORY)
    try:
        if not host.wait_until(lambda: try_lock(directory_fd), EPOCH_LOCK_TIMEOUT_S):
            raise RequestRejectedError(
                f"another process has locked {EPOCH_FILE} for {EPOCH_LOCK_TIMEOUT_S} s"
            )
        stored_epoch = host.read(EPOCH_FILE)
        if stored_epoch and not (stored_epoch.isdigit() and int(stored_epoch) <= epoch):
            raise RequestRejectedError(
                f"this run has the epoch {epoch}, but a run with the epoch {stored_epoch[:40]}"
                " has already changed this host"
            )
        if stored_epoch != str(epoch):
            write_private_file(path, f"{epoch}\n")
            os.fsync(directory_fd)
    finally:
        os.close(directory_fd)


def try_lock(descriptor):
    """Try to take an exclusive lock without blocking, and return whether that worked."""
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except OSError:
        return False
    return True


def write_private_file(path, content):
    """Atomically write a file that only root can read."""
    temporary = os.path.join(os.path.dirname(path), f".{os.path.basename(path)}.new")
    descriptor = os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o600)
    with os.fdopen(descriptor, "w") as stream:
        os.fchmod(descriptor, 0o600)
        stream.write(content)
        stream.flush()
        os.fsync(descriptor)
    os.replace(temporary, path)


# Stopping the API server, which happens before its etcd member is removed


def stop_api_server(host):
    """Remove the API server's manifest, and wait until no process listens on its port."""

    def is_port_closed():
        return not is_listening(host, API_SERVER_PORT)

    if host.exists(API_SERVER_MANIFEST):
        os.unlink(host.add_root(API_SERVER_MANIFEST))
        host.changes.append("removed " + API_SERVER_MANIFEST)
    if is_port_closed():
        return

    # Let the kubelet stop it, but reserve enough time to stop the container directly.
    kubelet_timeout_s = host.request["seconds"] - 15
    if not is_running_or_enabled(host, "kubelet") or not host.wait_until(
        is_port_closed, kubelet_timeout_s
    ):
        stop_containers(host, 'labels."io.kubernetes.container.name"==kube-apiserver')
    if host.wait_until(is_port_closed, PORT_CLOSE_TIMEOUT_S):
        host.changes.append("the API server has stopped")
    else:
        host.failed.append(f"a process still serves port {API_SERVER_PORT}")


def stop_containers(host, *filters):
    """Stop containers with SIGTERM, then SIGKILL, and delete them from the runtime."""
    containers = list_containers(host, *filters)

    def find_running():
        return list_running_containers(host).intersection(containers)

    for signal_name in ("SIGTERM", "SIGKILL"):
        for container in find_running():
            host.run(*CTR, "tasks", "kill", "--signal", signal_name, container)
        host.wait_until(lambda: not find_running(), host.request["grace"])
    for container in containers:
        host.run(*CTR, "tasks", "delete", "--force", container)
        host.run(*CTR, "containers", "delete", container)
    if containers:
        host.changes.append("removed " + format_count(len(containers), "container"))


def list_running_containers(host):
    """Return the set of containers that have a process."""
    rows = [line.split() for line in host.read_output(*CTR, "tasks", "list").splitlines()]
    return {row[0] for row in rows if len(row) > 2 and row[2] in ("RUNNING", "PAUSED", "PAUSING")}


# Resetting the host: stopping the cluster's services and deleting their files


def reset(host):
    """Stop the cluster's services and containers on this host, and remove its network and files.

    The order ensures that nothing still running can restart what was already stopped. The outcome
    is recorded in ``host.changes``, ``host.left`` and ``host.failed``.
    """
    # Read these first, because they come from files that the reset removes.
    networks = read_pod_networks(host)
    uses_calico = host.exists(CALICO_CONFIG)
    is_node = bool(read_node_names(host))

    missing_mount = find_missing_mount(
        host, ETCD_DATA, ETCD_CONFIG_DIRECTORY + "/" + MOUNT_RECORD_NAME
    )
    if missing_mount:
        host.left.append(
            f"{missing_mount} is not mounted: the disk that belongs there may hold the data of the"
            " removed etcd member. Before the node is added again, mount it and empty it, or remove"
            " it from /etc/fstab"
        )
    if not is_node and host.exists(BACKUPS):
        host.left.append(f"{BACKUPS}, because this host has no node name; backups hold the CA keys")

    for path in find_salt_ssh_directories(host):
        delete_path(host, path)
    if not is_node and not has_cluster_parts(host):
        # Any Pods and firewall rules on this host belong to something else.
        return
    if not stop_cluster(host):
        return
    unmount_pod_mounts(host)
    if is_node:
        remove_archive_mounts(host)
    report_remaining_logs(host, is_node)

    remove_pod_network(host, networks)
    if uses_calico:
        remove_tunnel_addresses(host, networks)
    remove_iptables_rules(host)

    remove_version_locks(host)
    remove_grains(host)
    remove_os_grains(host)
    delete_cluster_files(host, include_ambiguous=is_node)
    report_remaining_packages(host)


def has_cluster_parts(host):
    """Return whether this host has any of a node's services, files or containers."""
    has_services = any(is_running_or_enabled(host, name) for name in SERVICES)
    return bool(has_services or find_cluster_paths(host) or list_containers(host))


def stop_cluster(host):
    """Stop the cluster's services and processes, and return whether all of them have stopped."""
    earlier_failures = len(host.failed)
    for name in IMAGE_CACHE_UNITS:
        stop_service(host, name)
    stop_service(host, "kubelet")
    if len(host.failed) > earlier_failures:
        return False
    remove_static_pod_manifests(host)
    stop_containers(host)
    for name in SERVICES[1:]:
        stop_service(host, name)
    kill_cluster_processes(host)
    return len(host.failed) == earlier_failures


def remove_static_pod_manifests(host):
    for path in host.glob(MANIFESTS + "/*"):
        if os.path.isfile(host.add_root(path)):
            os.unlink(host.add_root(path))
            host.changes.append("removed " + path)


def stop_service(host, name):
    """Stop and disable a systemd unit, if it is running or enabled."""
    if not is_running_or_enabled(host, name):
        return
    code, output = host.run(
        "systemctl", "disable", "--now", qualify_unit(name), timeout_s=SERVICE_STOP_TIMEOUT_S
    )
    if code:
        host.failed.append(f"{name} did not stop: {truncate_output(output)}")
    else:
        host.changes.append("stopped and disabled " + name)


def is_cluster_process(cgroups, command_line):
    """Return whether a process belongs to a Pod, a containerd shim or a node's systemd service.

    The services, such as the kubelet, are included because their child processes can outlive them.
    """
    program, _, _ = command_line.partition(" ")
    if "containerd-shim" in program and "k8s.io" in command_line:
        return True
    return "kubepods" in cgroups or any(f"/{name}.service" in cgroups for name in SERVICES)


def kill_cluster_processes(host):
    """Kill the cluster's processes that outlived the runtime or were never known to it."""
    pids = host.find_processes(is_cluster_process)
    if not pids:
        return
    kill_all(pids)

    def kill_remaining():
        kill_all(host.find_processes(is_cluster_process))
        return not host.find_processes(is_cluster_process)

    if host.wait_until(kill_remaining, KILL_TIMEOUT_S):
        host.changes.append("killed " + format_count(len(pids), "process", "processes"))
    else:
        survivors = host.find_processes(is_cluster_process)
        host.failed.append(
            f"these processes did not exit after SIGKILL: {survivors}; reboot the host, and run the"
            " same command again"
        )


def kill_all(pids):
    for pid in pids:
        with contextlib.suppress(OSError):
            os.kill(pid, signal.SIGKILL)


def unmount_pod_mounts(host):
    """Unmount what the kubelet and the runtime have mounted, deepest first.

    The data of those mounts is stored elsewhere, and is kept.
    """
    parents = resolve_pod_mount_parents(host)
    used_namespaces = {read_network_namespace(host, pid) for pid in host.list_pids()}
    used_namespaces.discard(None)
    points = []
    for point in host.list_mounts():
        is_unused_namespace = (
            NETNS_PATTERN.fullmatch(point)
            and read_inode(host.add_root(point)) not in used_namespaces
        )
        if is_unused_namespace or ensure_root(host, point).startswith(parents):
            points.append(point)

    for point in sorted(points, key=len, reverse=True):
        if unmount(host, point) and NETNS_PATTERN.fullmatch(point):
            with contextlib.suppress(OSError):
                os.unlink(host.add_root(point))
    if points:
        host.changes.append("unmounted " + format_count(len(points), "file system"))


def unmount(host: Host, point: str) -> bool:
    """Unmount a file system, even if it is busy. Record a failure, and return False then."""
    # Without --no-canonicalize, umount would stat the path and hang if a server is gone.
    code, output = host.run("umount", "--no-canonicalize", point)
    if code:
        code, output = host.run("umount", "--no-canonicalize", "--lazy", point)
    if code and point in host.list_mounts():
        host.failed.append(f"{point} is still mounted: {truncate_output(output)}")
        return False
    return True


def remove_archive_mounts(host: Host) -> None:
    """Unmount the ISOs of a copy of the registry, and remove them from fstab. The files stay."""
    remaining_lines = []
    removed = []
    for line in read_lines(host, FSTAB):
        point = parse_archive_mount(host, line)
        if point and unmount(host, point):
            removed.append(point)
        else:
            remaining_lines.append(line)
    if removed and replace_lines(host, FSTAB, remaining_lines):
        host.changes.append(f"unmounted and removed from {FSTAB}: {', '.join(removed)}")


def parse_archive_mount(host: Host, line: str) -> str:
    """Return the mount point in a line of fstab if MetalK8s has added it, or an empty string."""
    fields = line.split()
    if fields[2:3] != ["iso9660"] or fields[0].startswith("#"):
        return ""
    point = unescape_mount_path(fields[1]).rstrip("/")
    parent, name = os.path.split(point)
    # Other products mount their ISOs there too.
    is_solution = host.exists(f"{REGISTRY_CONFIG}/conf.d/{name}-registry-config.inc")
    is_archive = parent == ARCHIVE_MOUNTS and (is_solution or name.startswith("metalk8s-"))
    return point if is_archive else ""


def read_network_namespace(host, pid):
    """Return the inode number of a process's network namespace, or None if it has exited."""
    return read_inode(host.add_root(f"/proc/{pid}/ns/net"))


def read_inode(path):
    """Return the inode number of a path, or None if it is inaccessible."""
    try:
        return os.stat(path).st_ino
    except OSError:
        return None


# Removing the cluster's interfaces, routes and firewall rules


def read_pod_networks(host):
    """Return the cluster's Pod networks, from the request and from flannel's subnet file."""
    cidrs = list(host.request["pod_networks"])
    cidrs += re.findall(r"^FLANNEL_(?:IPV6_)?NETWORK=(\S+)$", host.read(FLANNEL_SUBNET_FILE), re.M)
    networks = []
    for cidr in cidrs:
        with contextlib.suppress(ValueError):
            network = ipaddress.ip_network(cidr, strict=False)
            # A /0 network would include the host's own routes.
            if network.prefixlen and network not in networks:
                networks.append(network)
    return networks


def remove_pod_network(host, networks):
    """Remove the cluster's interfaces, its routes to other nodes' Pods, and its nftables rules."""
    for name in INTERFACES:
        remove_interface(host, name)
    for network in networks:
        remove_routes(host, network)
    tables = host.list_objects("nft", "list", "tables")
    for family, name in re.findall(r"^table (\S+) (\S+)$", tables, re.M):
        if name in NFT_TABLES and host.try_delete("nft", "delete", "table", family, name):
            host.changes.append(f"removed the table {family} {name}")
        if name == NFT_PORTMAP_TABLE:
            remove_host_port_rules(host, family, networks)


def has_interface(host, name):
    return host.exists("/sys/class/net/" + name)


def remove_interface(host, name):
    if has_interface(host, name) and host.try_delete("ip", "link", "delete", name):
        host.changes.append("removed the interface " + name)


def remove_routes(host, network):
    """Remove the routes into a Pod network."""
    routes = list_routes(host, network)
    if not routes:
        return
    batch = "".join(f"route delete {route}\n" for route in routes)
    _, output = host.run("ip", f"-{network.version}", "-force", "-batch", "-", stdin=batch)
    remaining = list_routes(host, network)
    if remaining:
        count = format_count(len(remaining), "route")
        host.failed.append(f"cannot remove {count} to Pods: {truncate_output(output)}")
    if len(remaining) < len(routes):
        host.changes.append(
            f"removed {format_count(len(routes) - len(remaining), 'route')} to Pods"
        )


def list_routes(host, network):
    """Return the routes into a network, in the syntax of ``ip route delete``.

    Routes that the kernel creates for an address are skipped: they belong to interfaces that stay.
    """
    output = host.list_objects(
        "ip", f"-{network.version}", "-oneline", "route", "show", "root", str(network)
    )
    routes = []
    for line in output.splitlines():
        # The next hops of a multipath route follow a backslash.
        route, _, _ = line.partition("\\")
        words = route.split()
        if "kernel" not in words:
            routes.append(" ".join(word for word in words if word not in ROUTE_STATES))
    return routes


def remove_host_port_rules(host, family, networks):
    """Remove the nftables rules that forward host ports to Pods, and their table if unused."""
    output = host.list_objects("nft", "--handle", "list", "table", family, NFT_PORTMAP_TABLE)
    if not output:
        return
    chain = ""
    removed_count = 0
    has_other_rules = False
    for line in output.splitlines():
        words = line.split()
        if words and words[0] == "chain":
            chain = words[1]
        # The plugin adds the container's ID as a comment to each of a container's rules.
        rule = re.search(r" comment .* # handle (\d+)$", line)
        if not rule:
            continue
        handle = rule.group(1)
        if not has_address_in(line, networks):
            has_other_rules = True
        elif host.try_delete(
            "nft", "delete", "rule", family, NFT_PORTMAP_TABLE, chain, "handle", handle
        ):
            removed_count += 1

    table = f"{family} {NFT_PORTMAP_TABLE}"
    if not has_other_rules and host.try_delete("nft", "delete", "table", family, NFT_PORTMAP_TABLE):
        host.changes.append(f"removed the table {table}")
    elif removed_count:
        host.changes.append(f"removed {format_count(removed_count, 'rule')} of the table {table}")


def has_address_in(line, networks):
    """Return whether a line contains an IP address that is in one of these networks."""
    for word in re.findall(r"[0-9a-fA-F:]*:[0-9a-fA-F:]+|\d+\.\d+\.\d+\.\d+", line):
        with contextlib.suppress(ValueError):
            address = ipaddress.ip_address(word)
            if any(address in network for network in networks):
                return True
    return False


def remove_tunnel_addresses(host, networks):
    """Remove the Pod network addresses from Calico's IP-in-IP interface, and bring it down."""
    for network in networks:
        family = f"-{network.version}"
        selector = ("dev", IPIP_INTERFACE, "to", str(network))
        if not host.read_output("ip", "-oneline", family, "address", "show", *selector):
            continue
        if host.try_delete("ip", family, "address", "flush", *selector):
            host.run("ip", "link", "set", IPIP_INTERFACE, "down")
            host.changes.append("removed the addresses of the interface " + IPIP_INTERFACE)


def remove_iptables_rules(host):
    """Remove the cluster's iptables rules and IP sets.

    Rules are deleted one by one, so that all others keep their place and their counters.
    """
    has_sets = False
    for program in ("iptables", "ip6tables"):
        saved_rules = host.list_objects(program + "-save")
        has_sets |= "--match-set cali" in saved_rules
        for table in SKIPPED_TABLE_PATTERN.findall(saved_rules):
            host.left.append(
                f"any rules of the cluster in the table {table}, which {program}-save cannot read;"
                " a reboot removes them"
            )
        deletions, count = build_iptables_deletions(saved_rules.splitlines())
        if not count:
            continue
        batch = "\n".join(deletions) + "\n"
        code, output = host.run(program + "-restore", "--noflush", stdin=batch)
        if code:
            host.failed.append(f"{program} keeps rules of the cluster: {truncate_output(output)}")
        else:
            host.changes.append(f"removed {format_count(count, 'rule')} of {program}")
    if has_sets and host.run("ipset", "version")[0] == EXIT_NOT_FOUND:
        host.left.append(
            "Calico's IP sets, because ipset is not installed; they are harmless, and a reboot"
            " removes them"
        )
    for name in IPSET_PATTERN.findall(host.list_objects("ipset", "list", "-name")):
        if host.try_delete("ipset", "destroy", name):
            host.changes.append("removed the set " + name)


def build_iptables_deletions(saved_rules):
    """Convert the output of iptables-save into input for iptables-restore.

    Return the lines that delete the cluster's rules and chains, and how many of those there are.
    """
    portmap_chains = set()
    for line in saved_rules:
        portmap_chains.update(PORTMAP_RULE_PATTERN.findall(line))

    deletions = []
    count = 0
    # The deleted rules and chains of the current table.
    rules: list[str] = []
    chains: list[str] = []
    for line in saved_rules:
        match = re.match(r"(?::|-A )(\S+)", line)
        chain = match.group(1) if match else ""
        if line.startswith("*"):
            table = line
            rules = []
            chains = []
        elif line == "COMMIT" and (rules or chains):
            flush_chains = [f"-F {name}" for name in chains]
            delete_chains = [f"-X {name}" for name in chains]
            deletions += [table, *rules, *flush_chains, *delete_chains, line]
        elif chain and (CHAIN_PATTERN.match(chain) or chain in portmap_chains):
            # Flushing the chain deletes its rules.
            count += 1
            if line.startswith(":"):
                chains.append(chain)
        elif line.startswith("-A") and is_cluster_rule(line):
            count += 1
            rules.append("-D" + line[len("-A") :])
    return deletions, count


def is_cluster_rule(line):
    """Return whether an iptables rule belongs to the cluster, going by its target or comment."""
    return bool(RULE_PATTERN.search(line) or PORTMAP_RULE_PATTERN.search(line))


# Removing a stale Pod network from a host that is joining. These functions do not run over SSH:
# ``deployments/standalone/host/kubelet.py`` imports them on the minion.


def find_stale_interfaces(host, pod_cidr):
    """Return the Pod network interfaces that an earlier Node or cluster has left on this host.

    ``pod_cidr`` is this node's Pod network, or empty if it is unknown. Without a kubelet, all Pod
    network interfaces are stale. With one, only the bridge's addresses can reveal a stale network:
    the Node was deleted, and was given a new Pod CIDR when it registered again.
    """
    interfaces = [name for name in INTERFACES if has_interface(host, name)]
    if not is_running_or_enabled(host, "kubelet"):
        return interfaces
    if not pod_cidr or BRIDGE not in interfaces:
        return []
    network = ipaddress.ip_network(pod_cidr)
    if all(address in network for address in read_addresses(host, "dev", BRIDGE)):
        return []
    return [BRIDGE]


def read_addresses(host, *selector):
    """Return the global IP addresses of all interfaces, or of the selected ones."""
    output = host.read_output("ip", "-oneline", "address", "show", *selector, "scope", "global")
    addresses = re.findall(r" inet6? ([0-9a-fA-F.:]+)/", output)
    return [ipaddress.ip_address(address) for address in addresses]


def remove_stale_network(host, pod_cidr):
    """Remove the Pod network that an earlier Node or cluster has left in the kernel.

    Without a kubelet, its interfaces, routes and firewall rules are removed. With a kubelet, the
    Pods are restarted if their bridge has an address outside ``pod_cidr``, the node's current CIDR.
    """
    if not is_running_or_enabled(host, "kubelet"):
        networks = read_pod_networks(host)
        remove_pod_network(host, networks)
        remove_tunnel_addresses(host, networks)
        remove_iptables_rules(host)
    elif find_stale_interfaces(host, pod_cidr):
        restart_pods(host)


def read_flannel_address(host):
    """Return this host's address in the subnet that flannel has set up, or None."""
    subnet_file = host.read(FLANNEL_SUBNET_FILE)
    subnet = re.search(r"^FLANNEL_(?:IPV6_)?SUBNET=([^/\s]+)", subnet_file, re.M)
    return ipaddress.ip_address(subnet.group(1)) if subnet else None


def restart_flannel(host):
    """Kill flannel, so that it restarts and registers with this host's current Node."""

    def is_flannel_process(cgroups, command_line):
        return "kubepods" in cgroups and FLANNEL_PROGRAM in command_line

    # No Pod starts without this file, which the restarted flannel writes again.
    os.unlink(host.add_root(FLANNEL_SUBNET_FILE))
    kill_all(host.find_processes(is_flannel_process))
    host.changes.append("restarted flannel, which had registered with an earlier Node")


def restart_pods(host):
    """Delete the CNI bridge and kill its Pods, so that they restart with new addresses.

    Pods on the host network are left running.
    """

    def is_pod_process(cgroups, _command_line):
        return "kubepods" in cgroups

    remove_interface(host, BRIDGE)

    namespace_mounts = [point for point in host.list_mounts() if NETNS_PATTERN.fullmatch(point)]
    pod_namespaces = {read_inode(host.add_root(point)) for point in namespace_mounts}
    pod_pids = host.find_processes(is_pod_process)
    pids = [pid for pid in pod_pids if read_network_namespace(host, pid) in pod_namespaces]
    kill_all(pids)
    count = format_count(len(pids), "process", "processes")
    host.changes.append(f"killed {count} of Pods with addresses in that network")


# Removing the cluster's version locks, grains and files


def remove_version_locks(host):
    """Remove the dnf and yum version locks of the cluster's packages, and their comments."""
    for path in VERSION_LOCK_FILES:
        remaining_lines = []
        packages = []
        for line in read_lines(host, path):
            match = VERSION_LOCK_PATTERN.match(line)
            if not match:
                remaining_lines.append(line)
                continue
            packages.append(match.group(1))
            while remaining_lines and remaining_lines[-1].startswith("# Added lock"):
                remaining_lines.pop()
        if packages and replace_lines(host, path, remaining_lines):
            host.changes.append("unlocked the versions of " + ", ".join(sorted(packages)))


def remove_grains(host):
    """Remove the ``metalk8s`` block from Salt's grains file, and keep all other grains."""
    lines = read_lines(host, GRAINS)
    remaining_lines = []
    is_in_block = False
    for line in lines:
        if line.startswith("metalk8s:"):
            is_in_block = True
        elif not line.startswith((" ", "\n")):
            is_in_block = False
        if not is_in_block:
            remaining_lines.append(line)
    if remaining_lines != lines and replace_lines(host, GRAINS, remaining_lines):
        host.changes.append("removed the grains metalk8s from " + GRAINS)


def is_rocky(host: Host) -> bool:
    return bool(re.search(r"^ID=\W?rocky\b", host.read("/etc/os-release"), re.M))


def has_os_grains(host: Host) -> bool:
    """Return whether the grains pass Rocky Linux off as CentOS."""
    return is_rocky(host) and OS_GRAINS[0] in host.read(GRAINS).splitlines()


def needs_os_grains(host: Host) -> bool:
    """Return whether the installed minion does not know this host's system."""
    query = ("rpm", "--query", "--queryformat", "%{VERSION}", "salt-minion")
    return is_rocky(host) and host.read_output(*query).startswith("3002")


def remove_os_grains(host: Host) -> None:
    lines = [line for line in read_lines(host, GRAINS) if line.rstrip() not in OS_GRAINS]
    if has_os_grains(host) and replace_lines(host, GRAINS, lines):
        host.changes.append("removed the grains os and os_family from " + GRAINS)


def report_remaining_packages(host):
    """Tell the operator which of the cluster's packages stay installed."""
    output = host.read_output("rpm", "--query", "--all", "--queryformat", "%{NAME}\\n", *PACKAGES)
    installed = {line for line in output.splitlines() if line in PACKAGES}
    if installed:
        names = " ".join(sorted(installed))
        command = f"dnf remove {names}"
        host.left.append(f"the packages {names}; to remove them: {command}")
        host.suggested_commands.append(command)


def report_remaining_logs(host: Host, is_node: bool) -> None:
    """Name the copies of the minion's log that are not ours to delete."""
    copies = host.glob(SOS_REPORTS)
    if not is_node:
        copies += [path for pattern in MINION_LOGS for path in host.glob(pattern)]
    log_file = read_minion_option(host, "log_file") or MINION_LOG
    if os.path.islink(host.add_root(log_file)):
        log_file = host.strip_root(os.path.realpath(host.add_root(log_file)))
    if log_file != MINION_LOG:
        copies.append(log_file)
    if read_minion_option(host, "log_level") in VERBOSE_LOG_LEVELS:
        copies.append("the journal and syslog")
    if copies:
        host.left.append(
            f"the minion's log in {', '.join(copies)}; it may hold the keys of renewed kubeconfigs"
        )


def read_lines(host, path):
    """Return the lines of a file with their line endings, or an empty list if it is unreadable."""
    try:
        with open(host.add_root(path), encoding="utf-8", errors="surrogateescape") as stream:
            return stream.readlines()
    except OSError:
        return []


def replace_lines(host, path, lines):
    """Atomically rewrite a file, keeping its owner and mode. Return whether that worked."""
    target = os.path.realpath(host.add_root(path))
    temporary = target + ".new"
    try:
        original = os.stat(target)
        descriptor = os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o600)
        with os.fdopen(descriptor, "w", encoding="utf-8", errors="surrogateescape") as stream:
            stream.writelines(lines)
            os.fchown(descriptor, original.st_uid, original.st_gid)
            os.fchmod(descriptor, stat.S_IMODE(original.st_mode))
            stream.flush()
            os.fsync(descriptor)
        os.replace(temporary, target)
    except OSError as error:
        host.record_file_error(target, error)
        return False
    return True


def delete_cluster_files(host, include_ambiguous: bool):
    """Delete the cluster's files (``PATHS``), and reload systemd if they include unit files.

    ``include_ambiguous`` includes the paths that a host may have without ever having been a node.
    After any failure, the files that identify the node are kept, so that a retry recognizes it.
    """
    paths = expand_paths(host, include_ambiguous)
    has_units = any(path.startswith("/etc/systemd/") and host.exists(path) for path in paths)
    for path in paths:
        if host.failed and is_needed_for_retry(host, path):
            continue
        delete_path(host, path)
    for path in SHARED_DIRECTORIES:
        with contextlib.suppress(OSError):
            os.rmdir(host.add_root(path))
    if has_units:
        units = [qualify_unit(name) for name in SERVICES + IMAGE_CACHE_UNITS]
        host.run("systemctl", "daemon-reload")
        host.run("systemctl", "reset-failed", *units)


def is_needed_for_retry(host, path):
    """Return whether to keep a path after deleting others has failed, so that a retry can finish.

    That applies to the files that identify the node, its Pod network or its Solutions.
    """
    if path in (
        *IDENTITY_FILES,
        REGISTRY_CONFIG,
        CALICO_CONFIG,
        os.path.dirname(FLANNEL_SUBNET_FILE),
    ):
        return True
    # Without such a link, a retry would not find its target.
    return any(
        link.startswith(path + "/") and is_directory_link(host, link)
        for link in ETCD_SUBDIRECTORIES
    )


def delete_path(host, path):
    """Remove a path and everything below it, without entering mounts below it.

    A mount point, a package's directory and the target of a link are emptied but kept.
    """
    resolved_path, mounts = locate(host, path, read_mount_points(host))
    try:
        mode = os.lstat(resolved_path).st_mode
    except (FileNotFoundError, NotADirectoryError):
        return
    except OSError as error:
        host.record_file_error(resolved_path, error)
        return
    # Stopping the cluster may have taken minutes since the request was validated.
    shared_links = describe_shared_links(host, [path])
    if shared_links:
        host.failed += shared_links
        return

    remover = FileRemover(host, mounts)
    if stat.S_ISDIR(mode):
        remover.remove_directory(resolved_path)
    else:
        remover.remove_entry(resolved_path, os.unlink)
    if remover.has_removed:
        host.changes.append("wiped " + path)


class FileRemover:
    """Removes files and directory trees without following symlinks or entering mounts."""

    def __init__(self, host, mounts):
        self._host = host
        self._mounts = mounts
        # Whether anything has been removed.
        self.has_removed = False

    def remove_directory(self, path):
        """Empty a directory, and remove it unless it is a mount point or a package owns it."""
        try:
            self._empty_and_close(os.open(path, OPEN_DIRECTORY_FLAGS), path)
        except OSError as error:
            self._host.record_file_error(path, error)
        if path not in self._mounts and self._can_remove_directory(path):
            self.remove_entry(path, os.rmdir)

    def remove_entry(self, path, remove, parent_fd=None):
        """Delete a file or an empty directory, unless it is a mount point.

        ``remove`` is ``os.unlink`` or ``os.rmdir``. With ``parent_fd``, the entry is looked up in
        that open directory. A failure is added to ``host.failed`` instead of being raised.
        """
        if path in self._mounts:
            self._host.left.append(f"{path} is a mount point")
            return
        try:
            if parent_fd is None:
                remove(path)
            else:
                remove(os.path.basename(path), dir_fd=parent_fd)
        except FileNotFoundError:
            return
        except OSError as error:
            self._host.record_file_error(path, error)
        else:
            self.has_removed = True

    def _empty_and_close(self, descriptor, directory):
        """Remove the contents of an open directory.

        Entries are accessed through the descriptor, so that no process can swap in a symlink.
        """
        try:
            device = os.fstat(descriptor).st_dev
            for name in sorted(os.listdir(descriptor)):
                path = os.path.join(directory, name)
                try:
                    self._remove_child(descriptor, device, path)
                except OSError as error:
                    self._host.record_file_error(path, error)
        finally:
            os.close(descriptor)

    def _remove_child(self, parent_fd, parent_device, path):
        """Recursively remove one entry of an open directory, unless it is a mount point."""
        if is_empty_lost_and_found(path, self._mounts):
            return
        name = os.path.basename(path)
        status = os.stat(name, dir_fd=parent_fd, follow_symlinks=False)
        is_directory = stat.S_ISDIR(status.st_mode)
        # A file on an overlay may report the device of its layer, so only compare directories.
        if path in self._mounts or (is_directory and status.st_dev != parent_device):
            self._host.left.append(f"{path} is a mount point")
        elif is_directory:
            descriptor = os.open(name, OPEN_DIRECTORY_FLAGS, dir_fd=parent_fd)
            self._empty_and_close(descriptor, path)
            if self._can_remove_directory(path):
                self.remove_entry(path, os.rmdir, parent_fd)
        else:
            self.remove_entry(path, os.unlink, parent_fd)

    def _can_remove_directory(self, path):
        return is_empty_directory(path) and not self._host.is_owned_by_package(path)


# Clearing the way for a deployment


def clear_salt_leftovers(host: Host) -> None:
    """Delete the files and grains of earlier attempts and releases that break a deployment.

    The host may not belong to the cluster yet, so ``validate_request`` does not apply: it may
    trust no master, and still have the epoch of the cluster that wiped it.
    """
    has_minion_key = host.exists(MINION_KEYS + "/minion.pem")
    if has_minion_key or host.exists(KUBELET_KUBECONFIG):
        validate_node_name(host)
    # A failed attempt can store its error there as a grain. And as long as the directory exists,
    # salt-ssh skips its pre-flight script.
    delete_path(host, THIN_DIRECTORY)
    if not has_minion_key:
        # MetalK8s only tests its packages for conflicts when it writes these files. Without that
        # test, Salt lets dnf erase whatever conflicts.
        for path in (REPOSITORY_VARIABLE, *host.glob(REPOSITORY_FILES)):
            delete_path(host, path)
    if host.request["keeps_os_grains"] or not (has_os_grains(host) or needs_os_grains(host)):
        return
    # Salt 3002 cannot install packages without those grains, so its minion must not be the one
    # that applies the new states. salt-ssh starts it again, and has it upgraded in the background.
    # If the host was on during the upgrade to 134, MetalK8s has already deleted the grains.
    stop_service(host, "salt-minion")
    delete_path(host, GRAINS_CACHE)
    # The grains go last, so that a retry repeats the rest.
    if not host.failed:
        remove_os_grains(host)


# Handling the request


ACTIONS = {"withdraw": stop_api_server, "retire": reset}


def wait_for_minion_units(host: Host) -> None:
    """Wait for a background upgrade, which would start the minion and lock its package again.

    Stopping it instead could break RPM's database.
    """

    def have_ended() -> bool:
        return MINION_UNIT_PREFIX not in host.read_output(*LIST_MINION_UNITS)

    if not host.wait_until(have_ended, host.request["seconds"] / 2.0):
        raise RequestRejectedError(
            "MetalK8s is still upgrading or restarting the minion; wait until the units"
            f" {MINION_UNIT_PREFIX}* have ended, and run the same command again"
        )


def handle_request(host):
    """Do what ``host.request["mode"]`` selects.

    Return the response for the Salt master; ``removal/host_reset.py`` documents its format. The
    modes that change the host take a file lock, so that only one of them runs at a time.
    """
    mode = host.request["mode"]
    if mode == "look":
        return inspect_host(host)
    rejection = ""
    cleanup = contextlib.ExitStack()
    try:
        lock_fd = os.open(host.add_root(LOCK_FILE), os.O_RDWR | os.O_CREAT, 0o600)
        cleanup.callback(os.close, lock_fd)
        if not host.wait_until(lambda: try_lock(lock_fd), host.request["seconds"] / 2.0):
            raise RequestRejectedError("an earlier command is still running on this host")
        if mode != "withdraw":
            wait_for_minion_units(host)
        if mode == "clear":
            clear_salt_leftovers(host)
        else:
            validate_request(host)
            ACTIONS[mode](host)
    except RequestRejectedError as error:
        rejection = str(error)
    except OSError as error:
        if not error.filename:
            raise
        host.record_file_error(error.filename, error)
    finally:
        cleanup.close()
    return {
        "changes": host.changes,
        "left": host.left,
        "commands": host.suggested_commands,
        "failed": host.failed,
        "refused": rejection,
    }


def main(arguments):
    """Handle the JSON request in the first argument, and print the response on one line."""
    request = json.loads(arguments[0]) if arguments else {}
    response = handle_request(Host(request))
    print(MARK + json.dumps(response), flush=True)


if __name__ == "__main__":
    main(sys.argv[1:])
