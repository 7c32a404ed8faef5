"""Gather facts about the host that the script runs on and print them as JSON. Change nothing, leave
no files.

The master sends the script to ``python3 -`` in one SSH call. So it is one file, uses only the
standard library, and supports every Python from 3.6. Its only argument is the request, as JSON.
Each fact is gathered independently: a fact that cannot be determined is null, and a call that hangs
is abandoned at the deadline.
"""

import sys

# As root, Python would write compiled modules into a host's installation that has none. Salt's
# processes import this file too, and they must keep caching their bytecode.
if __name__ == "__main__":
    sys.dont_write_bytecode = True

import errno
import fcntl
import functools
import json
import os
import re
import select
import socket
import struct
import threading
import time

# The mark separates the answer from other output of a login shell.
MARK = "metalk8s-expand-probe:"

LONGEST_WINDOW = 60
DEFAULTS = {"seconds": 20, "timeout": 3, "window": 10}
MINION, MINION_DIRECTORY, MINION_ID = (
    "/etc/salt/minion",
    "/etc/salt/minion.d",
    "/etc/salt/minion_id",
)
MINION_KEY = "/etc/salt/pki/minion/minion.pub"
MASTER_KEY = "/etc/salt/pki/minion/minion_master.pub"
# These options of a minion decide which master it joins, and as which minion.
MINION_OPTIONS = (
    "id",
    "master",
    "master_finger",
    "master_type",
    "master_port",
    "publish_port",
    "pki_dir",
    "root_dir",
    "file_client",
    "user",
    "saltenv",
)
# The bytes of a packet with an ICMP echo that are no data.
HEADERS = {socket.AF_INET: 28, socket.AF_INET6: 48}
UNIT_DIRECTORIES = (
    "/etc/systemd/system",
    "/run/systemd/system",
    "/run/systemd/generator.late",
    "/usr/local/lib/systemd/system",
    "/usr/lib/systemd/system",
    "/lib/systemd/system",
)
# In order of precedence: a file hides files of the same name in later directories.
SYSCTL_DIRECTORIES = (
    "/etc/sysctl.d",
    "/run/sysctl.d",
    "/usr/local/lib/sysctl.d",
    "/usr/lib/sysctl.d",
    "/lib/sysctl.d",
)
RPM_DATABASES = ("/var/lib/rpm", "/usr/lib/sysimage/rpm")
# MetalK8s needs these directories, and only the installation of their package creates them.
PACKAGE_DIRECTORIES = {"kubelet": "/etc/kubernetes/manifests"}
# If the server is gone, a query for free space hangs forever.
NETWORK_FILESYSTEMS = (
    "nfs",
    "nfs4",
    "cifs",
    "smb3",
    "ceph",
    "9p",
    "afs",
    "fuse.glusterfs",
    "fuse.sshfs",
)
# A larger rule set is reported as unknown.
MAX_RULES_LENGTH = 1 << 20
SIOCGIFFLAGS, SIOCGIFMTU = 0x8913, 0x8921
IFF_UP, IFF_RUNNING = 0x1, 0x40
NLMSG_DONE, RTM_NEWADDR = 3, 20
# Calico listens on this port of every node.
BGP_PORT = 179
REPOSITORY_DIRECTORIES = "/etc/yum.repos.d /etc/yum/repos.d /etc/distro.repos.d"
# These plugins of dnf neither add repositories nor change requests.
PASSIVE_DNF_PLUGINS = (
    "copr",
    "debuginfo-install",
    "kpatch",
    "post-transaction-actions",
    "product-id",
    "subscription-manager",
    "upload-profile",
    "versionlock",
)
MAX_REPOSITORIES, MAX_MIRRORS = 100, 3
REASONS = {
    errno.ECONNREFUSED: "connection refused",
    errno.ETIMEDOUT: "no answer",
    errno.EHOSTUNREACH: "no route to the host",
    errno.ENETUNREACH: "no route to the network",
}


class InspectedHost:
    """This host: its files, or the replacements in the request, and the deadline."""

    def __init__(self, request):
        self.request = dict(DEFAULTS, **request)
        self.sources = self.request.get("sources") or {}
        self.started = time.monotonic()
        self.deadline = self.started + self.request["seconds"]

    def path(self, path):
        """Return the real path; the nearest replaced directory or file decides."""
        replaced = [one for one in self.sources if path == one or path.startswith(one + "/")]
        if not replaced:
            return path
        nearest = max(replaced, key=len)
        return str(self.sources[nearest]) + path[len(nearest) :]

    def read(self, path):
        """Return the text of a file, or None if it does not exist.

        Any other error is raised, so that an unreadable file makes its fact unknown.
        """
        try:
            with open(self.path(path), encoding="utf-8-sig", errors="replace") as stream:
                return stream.read().strip()
        except (FileNotFoundError, NotADirectoryError, IsADirectoryError):
            return None

    def exists(self, path):
        """Return whether a path exists. Unlike os.path.exists, raise if that cannot be told."""
        try:
            os.stat(self.path(path))
        except (FileNotFoundError, NotADirectoryError):
            return False
        return True

    def names(self, path):
        """Return the names in a directory, an empty list if it does not exist."""
        try:
            return sorted(os.listdir(self.path(path)))
        except (FileNotFoundError, NotADirectoryError):
            return []

    def asked(self, key):
        """Return a list of the request."""
        return self.request.get(key) or []


def attempt(look, *arguments):
    """Return the result of a function, or None if it fails: other facts must not suffer."""
    try:
        return look(*arguments)
    except Exception:
        return None


def parallel(works, until):
    """Return the result of each function by key, None for functions that do not end in time and are
    abandoned.
    """
    results = dict.fromkeys(works)

    def run(key):
        results[key] = attempt(works[key])

    threads = [threading.Thread(target=run, args=(key,), daemon=True) for key in works]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(max(0, until - time.monotonic()))
    return dict(results)


# The machine and its system.


def architecture(host):
    return host.sources.get("architecture") or os.uname().machine


def system(host):
    """Return ID and VERSION_ID of os-release."""
    text = host.read("/etc/os-release") or host.read("/usr/lib/os-release")
    if text is None:
        return None
    values = dict(line.split("=", 1) for line in text.splitlines() if "=" in line)
    return {
        "id": values.get("ID", "").strip("\"'"),
        "version": values.get("VERSION_ID", "").strip("\"'"),
    }


def hostname(host):
    return host.read("/proc/sys/kernel/hostname") or os.uname().nodename


def minion_id(host):
    """Return the minion ID of this host, or None: the last configured one, else the one that Salt
    has stored.
    """
    paths = [MINION]
    for name in host.names(MINION_DIRECTORY):
        if name.endswith(".conf"):
            paths.append(f"{MINION_DIRECTORY}/{name}")
    text = "\n".join(host.read(path) or "" for path in paths)
    identifiers = re.findall(r"^id:\s*[\"']?([^\s\"'#]+)", text, re.M)
    return identifiers[-1] if identifiers else host.read(MINION_ID) or None


def minion_options(host):
    """Return [file, option, value] of each option that a file beside the minion's own one sets."""
    found = []
    for name in host.names(MINION_DIRECTORY):
        path = f"{MINION_DIRECTORY}/{name}"
        if name.endswith(".conf"):
            text = host.read(path) or ""
            for option, value in re.findall(r"^[\"']?(\w+)[\"']?[ \t]*:(.*)$", text, re.M):
                if option in MINION_OPTIONS:
                    found.append([path, option, value.partition(" #")[0].strip(" \t\"'")])
    return found


def cpus(host):
    """Return the number of processors that are online."""
    online = host.read("/sys/devices/system/cpu/online")
    if not online:
        return os.cpu_count()
    ranges = [part.split("-") for part in online.split(",")]
    return sum(int(ends[-1]) - int(ends[0]) + 1 for ends in ranges)


def memory(host):
    """Return the memory in megabytes."""
    total = re.search(r"MemTotal:\s+(\d+) kB", host.read("/proc/meminfo") or "")
    return int(total.group(1)) // 1024 if total else None


def swap(host):
    lines = host.read("/proc/swaps").splitlines()
    return len(lines) > 1 if lines else None


def swap_at_boot(host):
    """Return whether /etc/fstab turns swap on at the next boot."""
    entry = r"^[ \t]*[^#\s]\S*[ \t]+\S+[ \t]+swap\b(?![ \t]+\S*noauto)"
    return bool(re.search(entry, host.read("/etc/fstab") or "", re.M))


def cgroups(host):
    """Return the version of control groups and the available controllers."""
    unified = host.read("/sys/fs/cgroup/cgroup.controllers")
    if unified is not None:
        return {"version": 2, "controllers": unified.split()}
    controllers = []
    for line in host.read("/proc/cgroups").splitlines():
        fields = line.split()
        if not line.startswith("#") and fields[3] == "1":
            controllers.append(fields[0])
    return {"version": 1, "controllers": controllers}


def selinux(host):
    """Return the current mode of SELinux and the configured one for the next boot."""
    enforcing = host.read("/sys/fs/selinux/enforce")
    now = {"1": "enforcing", "0": "permissive", None: "disabled"}[enforcing]
    configured = re.search(r"^\s*SELINUX=(\w+)", host.read("/etc/selinux/config") or "", re.M)
    return {"mode": now, "configured": configured.group(1) if configured else ""}


# The kernel.


def modules(host):
    """Return loaded, builtin, loadable or missing for each kernel module, None if it is unknown."""
    release = host.read("/proc/sys/kernel/osrelease") or os.uname().release
    builtin = loadable = None
    for base in ("/lib/modules", "/usr/lib/modules"):
        loadable = host.read(f"{base}/{release}/modules.dep")
        if loadable is not None:
            builtin = host.read(f"{base}/{release}/modules.builtin")
            break
    loaded = {line.split()[0] for line in (host.read("/proc/modules") or "").splitlines()}
    for line in (host.read("/proc/filesystems") or "").splitlines():
        if line:
            loaded.add(line.split()[-1])
    # If only directories of other kernels exist, the running kernel was replaced and the host not
    # rebooted.
    replaced = any(host.names(place) for place in ("/lib/modules", "/usr/lib/modules"))
    frozen = host.read("/proc/sys/kernel/modules_disabled") == "1"

    def state(name):
        file = f"/{name}.ko"
        if name in loaded or host.exists("/sys/module/" + name) or evident(host, name):
            return "loaded"
        if file in (builtin or ""):
            return "builtin"
        if file in (loadable or ""):
            return "missing" if frozen else "loadable"
        return "missing" if loadable is not None or replaced else None

    return {name: state(name) for name in host.asked("modules")}


def evident(host, name):
    """Return whether a feature of the module exists: a built-in module without parameters shows
    nowhere else.
    """
    signs = {
        "br_netfilter": "/proc/sys/net/bridge",
        "nf_conntrack": "/proc/sys/net/netfilter/nf_conntrack_max",
    }
    return name in signs and host.exists(signs[name])


def sysctls(host):
    """Return the values of kernel settings, None for settings that the kernel does not have."""
    return {
        name: host.read("/proc/sys/" + name.replace(".", "/")) for name in host.asked("sysctls")
    }


def sysctl_files(host):
    """Return [file, setting, value] of each setting that files set at boot, in the order of
    application.
    """
    files: dict[str, str] = {}
    for directory in reversed(SYSCTL_DIRECTORIES):
        for name in host.names(directory):
            if name.endswith(".conf"):
                files[name] = directory + "/" + name
    settings = []
    for _, path in sorted(files.items()):
        for name, value in re.findall(r"^\s*-?([\w./-]+)\s*=\s*(\S+)", host.read(path) or "", re.M):
            if name.replace("/", ".") in host.asked("sysctls"):
                settings.append([path, name.replace("/", "."), value])
    return settings


# Addresses and ports.


def interfaces(host):
    """Return the MAC, the addresses and the link state of each interface that has an address."""
    own: dict[str, list[str]] = {}
    for index, address in netlink_addresses():
        own.setdefault(socket.if_indextoname(index), []).append(address)
    result = {}
    for name, assigned in own.items():
        mac = host.read(f"/sys/class/net/{name}/address")
        result[name] = dict(attempt(read_link, name) or {}, mac=mac, addresses=assigned)
    return result


def read_link(name):
    """Return whether an interface is administratively up and has a carrier, and its MTU."""
    ifreq = struct.pack("16s24x", os.fsencode(name))
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as handle:
        flags = struct.unpack_from("=H", fcntl.ioctl(handle, SIOCGIFFLAGS, ifreq), 16)[0]
        mtu = struct.unpack_from("=i", fcntl.ioctl(handle, SIOCGIFMTU, ifreq), 16)[0]
    return {"up": bool(flags & IFF_UP), "carrier": bool(flags & IFF_RUNNING), "mtu": mtu}


def netlink_addresses():
    """Return (interface index, address) of all own addresses as the kernel lists them (rtnetlink,
    RTM_GETADDR).
    """
    pairs: list[tuple[int, str]] = []
    with socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, 0) as kernel:
        kernel.settimeout(2)
        # nlmsghdr with NLM_F_REQUEST | NLM_F_DUMP, then an ifaddrmsg of any family.
        kernel.send(struct.pack("=LHHLL8x", 24, 22, 0x301, 1, 0))
        while True:
            data = kernel.recv(1 << 16)
            while data:
                length, kind = struct.unpack_from("=LH", data)
                if kind == NLMSG_DONE:
                    return pairs
                if kind != RTM_NEWADDR:
                    raise OSError(errno.EIO, "the list of addresses is incomplete")
                pairs.extend(netlink_address(data[16:length]))
                data = data[(length + 3) & ~3 :]


def netlink_address(message):
    """Return the address of one ifaddrmsg: IFA_LOCAL, the local end of a point-to-point link, if
    present.
    """
    family, index = struct.unpack_from("=B3xL", message)
    attributes = netlink_attributes(message, 8)
    packed = attributes.get(2) or attributes.get(1)
    return [(index, socket.inet_ntop(family, packed))] if packed else []


def netlink_attributes(message, at):
    """Return the attributes of a message by number; they begin at this offset."""
    attributes = {}
    while at + 4 <= len(message):
        length, kind = struct.unpack_from("=HH", message, at)
        attributes[kind] = message[at + 4 : at + length]
        at += max(4, (length + 3) & ~3)
    return attributes


def addresses(host):
    return sorted({address for _, address in netlink_addresses()})


def read_socket_tables(host):
    """Return the kernel's tables of TCP sockets. The one of IPv6 is absent if IPv6 is disabled."""
    ipv4 = host.read("/proc/net/tcp")
    if not ipv4:
        raise OSError(errno.ENOENT, "the kernel does not list its sockets")
    return [ipv4, host.read("/proc/net/tcp6") or ""]


def listening(host):
    """Return the TCP ports that a process listens on."""
    ports: set[int] = set()
    for table in read_socket_tables(host):
        # Select the few sockets in the state LISTEN among possibly thousands of connections: "sl:
        # ADDRESS:PORT REMOTE 0A".
        hexadecimal = re.findall(r"^ *\d+: [0-9A-F]+:([0-9A-F]{4}) [0-9A-F]+:0000 0A ", table, re.M)
        ports.update(int(port, 16) for port in hexadecimal)
    return sorted(ports)


def listeners(host):
    """Return [address, port, process] of each socket that listens on a port of the request. The
    name of the process is empty if it is unknown.
    """
    wanted = set(host.asked("ports"))
    sockets = []
    for table in read_socket_tables(host) if wanted else ():
        for line in table.splitlines():
            fields = line.split()
            address, _, port = fields[1].partition(":")
            if fields[3] == "0A" and int(port, 16) in wanted:
                sockets.append((unpacked(address), int(port, 16), fields[9]))
    names = processes_of(host, {inode for _, _, inode in sockets}) if sockets else {}
    return sorted([address, port, names.get(inode, "")] for address, port, inode in sockets)


def unpacked(address):
    """Return the address that /proc/net shows as hexadecimal words of this machine's byte order."""
    words = [int(address[at : at + 8], 16) for at in range(0, len(address), 8)]
    packed = struct.pack(f"={len(words)}L", *words)
    return socket.inet_ntop(socket.AF_INET if len(words) == 1 else socket.AF_INET6, packed)


def processes_of(host, inodes):
    """Return the names of the processes that have these sockets open, by inode."""
    names = {}
    for number in host.names("/proc"):
        if not number.isdigit():
            continue
        directory = host.path(f"/proc/{number}/fd")
        for link in attempt(os.listdir, directory) or ():
            target = attempt(os.readlink, directory + "/" + link) or ""
            inode = target[len("socket:[") : -1] if target.startswith("socket:[") else ""
            if inode in inodes:
                names[inode] = attempt(process_name, host, number) or ""
    return names


def process_name(host, number):
    """Return the name of a process. The kernel keeps 15 characters, the command line has all."""
    name = host.read(f"/proc/{number}/comm") or ""
    program = os.path.basename((host.read(f"/proc/{number}/cmdline") or "").split("\0")[0])
    return program if len(name) >= 15 and program.startswith(name) else name


def route(host):
    """Return why an address has no route, else an empty string.

    Connecting a datagram socket queries the routing table and sends nothing.
    """
    address = host.request.get("route")
    if not address:
        return None
    with socket.socket(family_of(address), socket.SOCK_DGRAM) as asking:
        try:
            asking.connect((address, 9))
        except OSError as error:
            return reason(error)
    return ""


def paths(host):
    """Return for each address of the request the gateway of its route (empty without one), the MTU
    of the interface, and whether packets of that size arrive (None if no packet does). An address
    without a route, or without a result in time, has None.
    """

    def look(address):
        index, gateway = netlink_route(address)
        mtu = read_link(socket.if_indextoname(index))["mtu"]
        return {"gateway": gateway, "mtu": mtu, "passes": probe_packet_size(address, mtu)}

    works = {address: lambda address=address: look(address) for address in host.asked("paths")}
    return parallel(works, min(host.started + 6, host.deadline - 0.2))


def probe_workload_plane(host):
    """Return for each peer whether packets of the workload plane's MTU arrive.

    If the peer does not respond to ping, ``problem`` is the result of a TCP connection.
    """
    request = host.request.get("workload_paths") or {"peers": []}

    def probe(address):
        passes = probe_packet_size(address, request["mtu"])
        # The kernel gives up on a neighbor after three seconds.
        problem = knock(address, BGP_PORT, 4) if passes is None else ""
        return {"passes": passes, "problem": problem}

    works = {address: lambda address=address: probe(address) for address in request["peers"]}
    return parallel(works, min(host.started + 8, host.deadline - 0.2))


def probe_packet_size(address, size):
    """Return whether packets of this size arrive, or None if small ones get no response either."""
    if not attempt(echo, address, 0):
        return None
    # A router may answer the first large packet with the size that it takes.
    return bool(attempt(echo, address, size) or attempt(echo, address, size))


def netlink_route(address):
    """Return (interface index, gateway) of the kernel's route to an address (RTM_GETROUTE)."""
    family = family_of(address)
    packed = socket.inet_pton(family, address)
    # nlmsghdr with NLM_F_REQUEST, then a rtmsg with the length of the address, then RTA_DST.
    attribute = struct.pack("=HH", 4 + len(packed), 1) + packed
    message = struct.pack("=BBBBBBBBL", family, 8 * len(packed), 0, 0, 0, 0, 0, 0, 0) + attribute
    with socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, 0) as kernel:
        kernel.settimeout(2)
        kernel.send(struct.pack("=LHHLL", 16 + len(message), 26, 1, 1, 0) + message)
        data = kernel.recv(1 << 16)
    length, kind = struct.unpack_from("=LH", data)
    if kind != 24:  # RTM_NEWROUTE
        raise OSError(errno.ENETUNREACH, "no route")
    found = netlink_attributes(data[16:length], 12)
    gateway = socket.inet_ntop(family, found[5]) if 5 in found else ""
    return struct.unpack("=L", found[4])[0], gateway


def echo(address, size):
    """Return whether an ICMP echo in an unfragmented packet of this size is answered within a
    second. True as well if the kernel knows that the path takes smaller packets only.
    """
    family = family_of(address)
    is_old = family == socket.AF_INET
    protocol, level = (socket.IPPROTO_ICMP, socket.IPPROTO_IP) if is_old else (58, 41)
    # IP_MTU_DISCOVER and IPV6_MTU_DISCOVER with the value "do".
    option = 10 if is_old else 23
    token = os.urandom(8)
    data = token + bytes(max(0, size - HEADERS[family] - len(token)))
    head = struct.pack(">BBHHH", 8 if is_old else 128, 0, 0, 0x4D38, 1)
    if is_old:
        head = head[:2] + struct.pack("=H", checksum(head + data)) + head[4:]
    with socket.socket(family, socket.SOCK_RAW, protocol) as asking:
        asking.setsockopt(level, option, 2)
        asking.connect((address, 0))
        try:
            asking.send(head + data)
        except OSError as error:
            return error.errno == errno.EMSGSIZE
        until = time.monotonic() + 1
        while time.monotonic() < until:
            asking.settimeout(max(0.01, until - time.monotonic()))
            answered = asking.recv(1 << 16)
            # An IPv4 answer has its IP header.
            kind = answered[(answered[0] & 15) * 4] if is_old else answered[0]
            if token in answered and kind == (0 if is_old else 129):
                return True
    return False


def checksum(data):
    """Return the checksum of the Internet protocols, in this machine's byte order."""
    data += b"\0" * (len(data) % 2)
    total = sum(struct.unpack(f"={len(data) // 2}H", data))
    while total >> 16:
        total = (total & 0xFFFF) + (total >> 16)
    return ~total & 0xFFFF


# Packet filters.


def filters(host):
    """Return the rules of each packet filter as its program prints them, None for unreadable ones.

    nft also lists the rules of iptables-nft, but without the options of their extensions. The
    cluster's own rules are left out: on a deployed node, their number grows with the cluster.
    """
    version = host.request.get("filters")
    if not version:
        return None
    prefix = "ip" if version == 4 else "ip6"
    nftables = attempt(read_nftables, host)
    needs_iptables = nftables is None or '"xt"' in nftables
    return {
        "nftables": nftables,
        "iptables": attempt(save_iptables, host, prefix, "nft") if needs_iptables else "",
        "iptables_legacy": attempt(save_legacy_iptables, host, prefix),
    }


def save_legacy_iptables(host, prefix):
    """Return the rules of iptables-legacy. The kernel lists the tables that are in use."""
    if not host.read(f"/proc/net/{prefix}_tables_names"):
        return ""
    return save_iptables(host, prefix, "legacy") or None


def save_iptables(host, prefix, backend):
    """Return the rules of one backend, or None if its program is not installed."""
    program = find_program(f"{prefix}tables-{backend}-save")
    if program:
        return read_iptables(host, program)
    # Some systems have only one backend, under the plain name.
    program = find_program(f"{prefix}tables-save")
    if program and ("nft" in os.path.basename(os.path.realpath(program))) == (backend == "nft"):
        return read_iptables(host, program)
    return None


def read_iptables(host, program):
    """Return the output of iptables-save without the table nat and the cluster's own rules."""
    prefixes = tuple("-A " + chain for chain in get_cluster_rules(host)["chains"])
    lines = []
    is_nat = False
    for line in command([program]).splitlines(keepends=True):
        if line.startswith("*"):
            is_nat = line.strip() == "*nat"
        if not is_nat and not line.startswith(prefixes):
            lines.append(line)
    return limit_rules("".join(lines))


def read_nftables(host):
    """Return the JSON output of nft without the cluster's own rules."""
    cluster_rules = get_cluster_rules(host)
    ruleset = json.loads(command(["nft", "--json", "--stateless", "list", "ruleset"]))
    entries = []
    for entry in ruleset["nftables"]:
        [(kind, body)] = entry.items()
        chain = body["name"] if kind == "chain" else body.get("chain", "")
        is_cluster_chain = chain.startswith(tuple(cluster_rules["chains"])) and "hook" not in body
        if not is_cluster_chain and body.get("table") not in cluster_rules["tables"]:
            entries.append(entry)
    return limit_rules(json.dumps({"nftables": entries}))


def get_cluster_rules(host):
    """Return the tables and the prefixes of the chains that Kubernetes manages."""
    return host.request.get("cluster_rules") or {"tables": [], "chains": []}


def limit_rules(text):
    return text if len(text) <= MAX_RULES_LENGTH else None


# Connectivity in both directions.


def knock(host, port, timeout):
    """Return why a TCP port cannot be reached, else an empty string."""
    try:
        # As bytes: for a str, Python would load its tables of international names.
        socket.create_connection((host.encode(), port), timeout).close()
    except OSError as error:
        return reason(error)
    return ""


def knock_until(host, port, until):
    """Return the same as ``knock``, retried until it succeeds or the time is up."""
    while True:
        problem = knock(host, port, max(0.2, min(1.0, until - time.monotonic())))
        if not problem or time.monotonic() + 0.1 > until:
            return problem
        time.sleep(0.1)


def reason(error):
    """Return the reason in words by error number, since system messages depend on the locale."""
    if isinstance(error, socket.gaierror):
        return "the name does not resolve"
    if error.errno is None:
        return "no answer"
    return REASONS.get(error.errno) or code(error)


def code(error):
    """Return the name of a system error, such as ENOSPC."""
    return errno.errorcode.get(error.errno or 0, "EIO")


def place(target):
    """Return ``host:port``, with brackets around an IPv6 address, as the checks name it."""
    return ("[{}]:{}" if ":" in target[0] else "{}:{}").format(*target)


def connections(host):
    """Return why each ``address:port`` cannot be reached.

    Targets in ``retry`` are retried until the window ends, since their hosts listen only then, like
    this one.
    """
    timeout, window = host.request["timeout"], host.started + host.request["window"]
    works = {}
    for one in host.asked("connect"):
        works[place(one)] = lambda one=one: knock(one[0], one[1], timeout)
    for one in host.asked("retry"):
        works[place(one)] = lambda one=one: knock_until(one[0], one[1], window)
    until = max(host.started + 2 * timeout, window + 1 if host.asked("retry") else 0)
    return parallel(works, min(until, host.deadline - 0.2))


def connect_all(targets, window):
    """Try every (address, port) in parallel for ``window`` seconds. Return the reason of failure,
    or "".
    """
    until = time.monotonic() + max(0, min(float(window), LONGEST_WINDOW))
    places = {(str(address), int(port)) for address, port in targets}
    works = {place(one): lambda one=one: knock_until(one[0], one[1], until) for one in places}
    problems = parallel(works, until + 1)
    for key, problem in problems.items():
        if problem is None:
            problems[key] = "no answer"
    return problems


def listen(host):
    """Return for each port why this host cannot listen on it, and which peer addresses have
    connected.

    Listen until each peer has connected to every port or the window ends. Do not listen where an
    earlier run may start etcd.
    """
    request = host.request.get("listen")
    if not request:
        return None
    if minion_id(host) == host.request.get("node"):
        return {}
    answer = {str(port): {"problem": "", "heard": []} for port in request["ports"]}
    sockets = {}
    for port in request["ports"]:
        try:
            sockets[listener(request["address"], port)] = answer[str(port)]
        except OSError as error:
            answer[str(port)]["problem"] = code(error)
    hear(
        sockets,
        set(request["peers"]),
        min(host.started + host.request["window"], host.deadline - 0.2),
    )
    return answer


def listener(address, port):
    listening = socket.socket(family_of(address), socket.SOCK_STREAM)
    try:
        listening.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        listening.bind((address, port))
        listening.listen(64)
        listening.setblocking(False)
    except OSError:
        listening.close()
        raise
    return listening


def hear(sockets, peers, until):
    """Record the addresses that connect until all peers have connected or the time is up."""
    try:
        while (
            any(peers - set(port["heard"]) for port in sockets.values())
            and time.monotonic() < until
        ):
            for ready in select.select(
                list(sockets), [], [], max(0, min(0.5, until - time.monotonic()))
            )[0]:
                address = accepted(ready)
                if address and address not in sockets[ready]["heard"]:
                    sockets[ready]["heard"].append(address)
    finally:
        for one in sockets:
            one.close()


def accepted(listening):
    """Return the address of the client that connected, None if it has already disconnected."""
    try:
        connection, address = listening.accept()
    except OSError:
        return None
    connection.close()
    return address[0]


def family_of(address):
    return socket.AF_INET6 if ":" in address else socket.AF_INET


def resolve(host):
    """Return why a name does not resolve, else an empty string; None after a timeout."""

    def ask(name):
        try:
            socket.getaddrinfo(name.encode(), None)
        except OSError as error:
            return reason(error)
        return ""

    until = min(host.started + 2 * host.request["timeout"], host.deadline - 0.2)
    return parallel({name: lambda name=name: ask(name) for name in host.asked("resolve")}, until)


def name_servers(host):
    """Return whether each name server of resolv.conf answers. The resolver uses the first three."""
    servers = re.findall(r"^\s*nameserver\s+(\S+)", host.read("/etc/resolv.conf") or "", re.M)[:3]
    timeout = host.request["timeout"] / 2.0
    works = {
        server: lambda server=server: answers(server, timeout) or answers(server, timeout)
        for server in servers
    }
    return parallel(works, min(host.started + 3 * timeout, host.deadline - 0.2))


def answers(server, timeout, port=53):
    """Return whether a name server answers a query for the root name servers, with any result."""
    question = struct.pack(">6H", 0x4D38, 0x0100, 1, 0, 0, 0) + b"\x00" + struct.pack(">2H", 2, 1)
    try:
        # A link-local address has its interface behind a percent sign.
        found = socket.getaddrinfo(
            server.encode(), port, 0, socket.SOCK_DGRAM, 0, socket.AI_NUMERICHOST
        )
        with socket.socket(found[0][0], socket.SOCK_DGRAM) as asking:
            asking.settimeout(timeout)
            asking.connect(found[0][4])
            asking.send(question)
            return asking.recv(512)[:2] == question[:2]
    except OSError:
        return False


# Disks.


def directories(host):
    """Return file system, free megabytes, free inodes and writability of each directory or its
    nearest parent.
    """
    mounts = mount_table(host)
    return {path: attempt(directory, nearest(path), mounts) for path in host.asked("directories")}


def nearest(path):
    """Return the path, or the nearest parent directory that exists."""
    while not os.path.isdir(path):
        path = os.path.dirname(path)
    return os.path.realpath(path)


def mount_table(host):
    """Return (mount point, type, options) in the order of mounting."""
    rows = []
    for line in host.read("/proc/self/mountinfo").splitlines():
        left, _, right = line.partition(" - ")
        fields, others = left.split(), right.split()
        point = re.sub(r"\\([0-7]{3})", lambda match: chr(int(match.group(1), 8)), fields[4])
        rows.append((point, others[0], fields[5].split(",") + others[-1].split(",")))
    return rows


def directory(path, mounts):
    above = []
    for row in mounts:
        if path == row[0] or path.startswith(row[0].rstrip("/") + "/"):
            above.append(row)
    # The later of two mounts at one path hides the earlier one.
    point, kind, options = max(above, key=lambda row: (len(row[0]), mounts.index(row)))
    answer = {"mount": point, "type": kind, "read_only": "ro" in options}
    if kind not in NETWORK_FILESYSTEMS:
        stat = os.statvfs(path)
        answer["free_mb"] = stat.f_bavail * stat.f_frsize // (1024 * 1024)
        # Some file systems create inodes on demand and report a count of zero.
        answer["free_inodes"] = stat.f_favail if stat.f_files else None
    if kind == "xfs":
        answer["ftype"] = attempt(xfs_ftype, path)
    return answer


def xfs_ftype(path):
    """Return whether an XFS keeps file types in directories (XFS_IOC_FSGEOMETRY_V1; xfs_info shows
    ftype).
    """
    descriptor = os.open(path, os.O_RDONLY | os.O_DIRECTORY)
    try:
        geometry = fcntl.ioctl(descriptor, 0x80705864, b"\0" * 112)
    finally:
        os.close(descriptor)
    return bool(struct.unpack_from("=L", geometry, 92)[0] & 0x10000)


def fsync(host):
    """Return the 99th percentile of 100 small synchronous writes, done as etcd writes its log."""
    request = host.request.get("fsync")
    if not request:
        return None
    place = nearest(request["path"])
    try:
        descriptor = nameless_file(place)
    except OSError as error:
        return {"path": place, "problem": code(error)}
    try:
        times = sorted(measured_writes(host, descriptor, request["writes"], request["seconds"]))
    except OSError as error:
        return {"path": place, "problem": code(error)}
    finally:
        os.close(descriptor)
    p99 = times[-(-len(times) * 99 // 100) - 1]
    return {"path": place, "problem": "", "writes": len(times), "p99_ms": round(p99 * 1000, 3)}


def nameless_file(directory):
    """Open a file that the kernel removes when it is closed, even if this script is killed."""
    try:
        return os.open(directory, os.O_RDWR | os.O_TMPFILE, 0o600)
    except OSError as error:
        if error.errno not in (errno.EOPNOTSUPP, errno.EISDIR, errno.EINVAL):
            raise
    path = os.path.join(directory, f".metalk8s-expand-{os.getpid()}")
    descriptor = os.open(path, os.O_RDWR | os.O_CREAT | os.O_EXCL, 0o600)
    os.unlink(path)
    return descriptor


def measured_writes(host, descriptor, writes, seconds):
    """Return the seconds of each write of 2300 bytes into preallocated space, as etcd writes its
    log.
    """
    block, extra = b"\0" * 2300, host.sources.get("fsync") or 0
    os.posix_fallocate(descriptor, 0, len(block) * writes)
    times: list[float] = []
    until = min(time.monotonic() + seconds, host.deadline - 0.2)
    while len(times) < writes and (not times or time.monotonic() < until):
        begun = time.perf_counter()
        os.write(descriptor, block)
        os.fdatasync(descriptor)
        time.sleep(extra) if extra else None
        times.append(time.perf_counter() - begun)
    return times


# Software, and remains of earlier software.


def packages(host):
    """Return which packages of the request are installed; None without a package database."""
    return find_installed(host, host.asked("packages"))


def find_missing_directories(host):
    """Return the directories of ``PACKAGE_DIRECTORIES`` that an installed package has lost."""
    missing = {}
    for package, directory in PACKAGE_DIRECTORIES.items():
        if not host.exists(directory):
            missing[package] = directory
    installed = find_installed(host, list(missing)) if missing else []
    return None if installed is None else [missing[package] for package in installed]


def find_installed(host, names):
    """Return which packages are installed, from dpkg's file and rpm's output; None without both."""
    status = host.read("/var/lib/dpkg/status")
    has_rpm = any(host.names(place) for place in RPM_DATABASES)
    if status is None and not has_rpm:
        return None
    installed = set()
    for paragraph in (status or "").split("\n\n"):
        name = paragraph.partition("\n")[0].replace("Package: ", "").strip()
        if name in names and re.search(r"^Status: \w+ \w+ installed$", paragraph, re.M):
            installed.add(name)
    if has_rpm and names:
        installed.update(query_rpm(names))
    return sorted(installed)


def query_rpm(names):
    """Return which packages rpm lists as installed."""
    status, output, errors = run_program(["rpm", "--query", "--queryformat", "%{NAME}\\n", *names])
    # The exit code is the number of missing packages. With a broken database, all are "missing".
    if status < 0 or not output or "error:" in errors:
        raise OSError(errno.EIO, "rpm cannot read its database")
    return [name for name in output.splitlines() if name in names]


def services(host):
    """Return for each installed service whether it runs and whether it starts at the next boot."""
    installed = []
    for name in host.asked("services"):
        if has_unit(host, name) and is_in_use(host, name):
            installed.append(name)
    if not installed:
        return {}
    show = ["systemctl", "show", "--property=Id,ActiveState,UnitFileState"]
    blocks = command(show + [name + ".service" for name in installed]).strip().split("\n\n")
    states = {}
    for index, name in enumerate(installed):
        values = dict(line.split("=", 1) for line in blocks[index].splitlines() if "=" in line)
        active = values["ActiveState"] in ("active", "activating", "reloading")
        states[name] = {
            "active": active,
            "enabled": values.get("UnitFileState") in ("enabled", "enabled-runtime"),
        }
    return states


def has_unit(host, name):
    return any(host.exists(f"{place}/{name}.service") for place in UNIT_DIRECTORIES)


def is_in_use(host, name):
    """Return whether a service has an effect: Ubuntu always starts ufw, which only its own file
    enables.
    """
    return (
        name != "ufw"
        or re.search(r"^ENABLED=yes", host.read("/etc/ufw/ufw.conf") or "", re.M) is not None
    )


def command(arguments, seconds=5):
    """Return the output of a command, and raise OSError if it fails.

    It costs more than reading a file, so use it only without such a file.
    """
    status, output, _ = run_program(arguments, seconds)
    if status:
        raise OSError(errno.EIO, f"{arguments[0]} exited with {status}")
    return output


def run_program(arguments, seconds=5):
    """Return the exit code, the output and the error output of a program."""
    import subprocess

    result = subprocess.run(  # noqa: UP022 (Python 3.6 has no capture_output)
        arguments,
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        env=dict(os.environ, LC_ALL="C"),
        timeout=seconds,
        check=False,
    )
    output = result.stdout.decode("utf-8", "replace")
    return result.returncode, output, result.stderr.decode("utf-8", "replace")


def find_program(name):
    """Return the path of a program on PATH, or None."""
    for directory in os.get_exec_path():
        path = os.path.join(directory, name)
        if os.access(path, os.X_OK):
            return path
    return None


def leftovers(host):
    """Return the paths that are files or non-empty directories; ``/*`` stands for each file of a
    directory.
    """
    paths: list[str] = []
    for path in host.asked("leftovers"):
        if path.endswith("/*"):
            for name in host.names(path[:-2]):
                paths.append(path[:-1] + name)
        elif host.names(path) or os.path.isfile(host.path(path)):
            paths.append(path)
    return paths


# OS repositories. dnf itself would write its cache and logs and download tens of megabytes, so the
# script reads dnf's configuration and requests only the index of each repository.


class RepositoryUnavailable(Exception):
    """A repository cannot be read. ``is_certain`` is false if dnf might succeed anyway."""

    def __init__(self, problem, is_certain):
        super().__init__(problem)
        self.problem = problem
        self.is_certain = is_certain


def probe_repositories(host):
    """Return the state of each enabled OS repository. URLs may hold secrets and are left out."""
    request = host.request.get("repositories")
    if not request:
        return {"has_dnf": False, "enabled": [], "plugins": [], "is_prepared": False}
    configured = read_repositories(host)
    if len(configured) > MAX_REPOSITORIES:
        return None
    if configured:
        # Threads that import it at the same time could see half-initialized modules.
        import urllib.request  # noqa: F401
    timeout = 2 * host.request["timeout"]
    works = {"packages": lambda: find_installed(host, request["packages"])}
    for name, options in configured.items():
        works["repository " + name] = functools.partial(probe_repository, options, timeout)
    results = parallel(works, min(host.started + 2 * timeout, host.deadline - 0.5))
    enabled = []
    for name, options in configured.items():
        problem, is_certain = results["repository " + name] or ("no answer", False)
        labels = [options.get(key, "") for key in ("name", "baseurl", "mirrorlist", "metalink")]
        description = " ".join([name, *labels]).lower()
        enabled.append(
            {
                "id": name[:100],
                "problem": problem,
                "is_certain": is_certain,
                "is_optional": is_true(options.get("skip_if_unavailable", "0")),
                "channels": [word for word in request["channels"] if word in description],
            }
        )
    return {
        "has_dnf": bool(find_program("dnf") or find_program("yum")),
        "enabled": enabled,
        "plugins": list_active_dnf_plugins(host, configured),
        "is_prepared": results["packages"] == sorted(request["packages"]),
    }


def read_repositories(host):
    """Return the options of each enabled repository that is not MetalK8s's own, by ID."""
    main = read_ini(host, "/etc/dnf/dnf.conf").get("main", {})
    variables = read_dnf_variables(host)

    def expand(match):
        return variables.get(match.group(1) or match.group(2), match.group(0))

    paths = ["/etc/dnf/dnf.conf"]
    for directory in split_list(main.get("reposdir", REPOSITORY_DIRECTORIES)):
        paths += [f"{directory}/{name}" for name in host.names(directory) if name.endswith(".repo")]
    inherited = {key: value for key, value in main.items() if key != "enabled"}
    repositories: dict[str, dict[str, str]] = {}
    for path in paths:
        for name, own in read_ini(host, path).items():
            options = dict(inherited, **own)
            if name == "main" or name.startswith("metalk8s-") or name in repositories:
                continue
            options = {key: value.strip("\"'") for key, value in options.items()}
            # dnf ignores an invalid value, which leaves the repository enabled.
            if not is_false(options.get("enabled", "1")):
                repositories[name] = {
                    key: re.sub(r"\$(?:\{(\w+)\}|(\w+))", expand, value)
                    for key, value in options.items()
                }
    return repositories


def read_ini(host, path):
    """Return the options of each section of a file; a missing file has none."""
    text = host.read(path)
    if not text:
        return {}
    import configparser

    parser = configparser.ConfigParser(interpolation=None, strict=False)
    parser.read_string(text)
    return {name: dict(parser[name]) for name in parser.sections()}


def read_dnf_variables(host):
    variables = {"arch": architecture(host), "basearch": architecture(host)}
    release = system(host)
    if release and release["version"]:
        variables["releasever"] = release["version"].partition(".")[0]
    for directory in ("/etc/yum/vars", "/etc/dnf/vars"):
        for name in host.names(directory):
            variables[name] = (host.read(f"{directory}/{name}") or "").partition("\n")[0]
    return variables


def list_active_dnf_plugins(host, repositories):
    """Return the enabled plugins that may add repositories or change requests, as in a cloud."""
    plugins = []
    for file_name in host.names("/etc/dnf/plugins"):
        name, extension = os.path.splitext(file_name)
        if extension == ".conf" and name not in PASSIVE_DNF_PLUGINS:
            options = read_ini(host, "/etc/dnf/plugins/" + file_name).get("main", {})
            if is_true(options.get("enabled", "1")):
                plugins.append(name)
    # On a registered host, this plugin writes redhat.repo when dnf starts.
    if not repositories and host.exists("/etc/pki/consumer/cert.pem"):
        plugins.append("subscription-manager")
    return plugins


def is_true(text):
    return text.lower() in ("1", "yes", "true", "on")


def is_false(text):
    return text.lower() in ("0", "no", "false", "off")


def split_list(text):
    return text.replace(",", " ").split()


def probe_repository(options, timeout):
    """Return why no mirror serves the repository's index (or ""), and whether that is certain."""
    errors = []
    locations = split_list(options.get("baseurl", ""))
    urls = ["file://" + item if item.startswith("/") else item for item in locations]
    if not all("://" in url for url in urls):
        return "its baseurl is not a list of URLs", False
    listing = options.get("metalink") or options.get("mirrorlist")
    if listing:
        try:
            urls += parse_mirrors(download(listing, options, timeout))
        except RepositoryUnavailable as error:
            errors.append(error)
    for url in urls[:MAX_MIRRORS]:
        base, separator, query = url.partition("?")
        index = f"{base.rstrip('/')}/repodata/repomd.xml{separator}{query}"
        try:
            if "<repomd" in download(index, options, timeout):
                return "", True
            errors.append(RepositoryUnavailable("the response is not a repository index", True))
        except RepositoryUnavailable as error:
            errors.append(error)
    if not errors:
        return "it has no URL", False
    is_certain = len(urls) <= MAX_MIRRORS and all(error.is_certain for error in errors)
    return errors[0].problem, is_certain


def parse_mirrors(text):
    """Return the base URLs in a metalink or a list of mirrors."""
    if "<metalink" in text:
        return re.findall(r">\s*(https?://[^<\s]+)/repodata/repomd\.xml\s*<", text)
    return re.findall(r"^\s*(\w+://\S+)", text, re.M)


def download(url, options, timeout):
    """Return the beginning of a document, requested as dnf would. Raises RepositoryUnavailable."""
    import ssl
    import urllib.error

    # dnf sends undefined variables unchanged. Mirror lists ignore those in their query.
    location, _, query = url.partition("?")
    if "$" in location:
        raise RepositoryUnavailable("its URL has an unknown variable", False)
    try:
        with open_url(url, options, timeout) as response:
            return response.read(1 << 16).decode("utf-8", "replace")
    except urllib.error.HTTPError as error:
        error.close()
        # Other errors may be temporary, or dnf may renew its credentials first.
        is_certain = error.code in (404, 410) and "$" not in query
        raise RepositoryUnavailable(f"HTTP {error.code}", is_certain) from None
    except urllib.error.URLError as error:
        cause = error.reason
    except Exception as error:
        cause = error
    if isinstance(cause, (ssl.SSLError, ssl.CertificateError)):
        raise RepositoryUnavailable("TLS failed", False)
    if isinstance(cause, socket.timeout):
        raise RepositoryUnavailable("no answer", False)
    if isinstance(cause, FileNotFoundError):
        raise RepositoryUnavailable("a file does not exist", url.startswith("file:"))
    if isinstance(cause, OSError) and cause.errno is not None:
        is_offline = cause.errno in (errno.ECONNREFUSED, errno.EHOSTUNREACH, errno.ENETUNREACH)
        raise RepositoryUnavailable(reason(cause), is_offline or isinstance(cause, socket.gaierror))
    raise RepositoryUnavailable("the request failed", False)


def open_url(url, options, timeout):
    """Open a URL with the proxy, the credentials and the TLS options of a repository."""
    import base64
    import urllib.parse
    import urllib.request

    parts = urllib.parse.urlsplit(url)
    credentials, _, location = parts.netloc.rpartition("@")
    credentials = urllib.parse.unquote(credentials)
    if options.get("username"):
        credentials = f"{options['username']}:{options.get('password', '')}"
    request = urllib.request.Request(parts._replace(netloc=location).geturl())
    if credentials:
        token = base64.b64encode(credentials.encode()).decode()
        request.add_unredirected_header("Authorization", "Basic " + token)
    opener = urllib.request.build_opener(
        urllib.request.ProxyHandler(select_proxies(options)),
        urllib.request.HTTPSHandler(context=create_tls_context(options)),
    )
    return opener.open(request, timeout=timeout)


def select_proxies(options):
    """Return the proxy by URL scheme: that of dnf's configuration, else of the environment."""
    import urllib.parse
    import urllib.request

    proxy = options.get("proxy", "")
    if proxy in ("", "_none_"):
        proxies = urllib.request.getproxies()
    else:
        if options.get("proxy_username"):
            user = urllib.parse.quote(options["proxy_username"], safe="")
            password = urllib.parse.quote(options.get("proxy_password", ""), safe="")
            credentials = f"{user}:{password}@"
            proxy = proxy.replace("://", "://" + credentials, 1)
        proxies = {"all": proxy}
    selected = {}
    for scheme in ("http", "https", "ftp"):
        proxy = proxies.get(scheme) or proxies.get("all") or ""
        if proxy.startswith("socks"):
            raise ValueError("urllib cannot use a SOCKS proxy")
        if proxy:
            selected[scheme] = proxy
    return selected


def create_tls_context(options):
    import ssl

    context = ssl.create_default_context(cafile=options.get("sslcacert") or None)
    if not is_true(options.get("sslverify", "1")):
        context.check_hostname = False
        context.verify_mode = ssl.CERT_NONE
    if options.get("sslclientcert"):
        # With an empty password, an encrypted key fails instead of prompting.
        context.load_cert_chain(options["sslclientcert"], options.get("sslclientkey") or None, "")
    return context


# These run one after another and take milliseconds.
QUICK = {
    "python": lambda host: list(sys.version_info[:3]),
    "architecture": architecture,
    "system": system,
    "hostname": hostname,
    "uid": lambda host: os.geteuid(),
    "machine_id": lambda host: host.read("/etc/machine-id") or "",
    "product_uuid": lambda host: host.read("/sys/class/dmi/id/product_uuid"),
    "interfaces": interfaces,
    "addresses": addresses,
    "route": route,
    "cpus": cpus,
    "memory_mb": memory,
    "swap": swap,
    "swap_at_boot": swap_at_boot,
    "systemd": lambda host: host.exists("/run/systemd/system"),
    "cgroups": cgroups,
    "modules": modules,
    "sysctls": sysctls,
    "sysctl_files": sysctl_files,
    "selinux": selinux,
    "directories": directories,
    "leftovers": leftovers,
    "minion_id": minion_id,
    "minion_options": minion_options,
    "minion_key": lambda host: host.read(MINION_KEY),
    "master_key": lambda host: host.read(MASTER_KEY),
}
# These wait for a disk, a process or the network, so they run in parallel.
SLOW = {
    "connections": connections,
    "listen": listen,
    "resolve": resolve,
    "name_servers": name_servers,
    "fsync": fsync,
    "packages": packages,
    "missing_directories": find_missing_directories,
    "services": services,
    "paths": paths,
    "workload_paths": probe_workload_plane,
    "filters": filters,
    "repositories": probe_repositories,
}


# The shape of each fact. The master compares the answer with it, since any program could have
# written that: ``domain.parsing.reader``.
ANSWER = {
    "python": [int],
    "architecture": str,
    "system": {"id": str, "version": str},
    "hostname": str,
    "uid": int,
    "machine_id": str,
    "product_uuid": str,
    "interfaces": {
        None: {"mac": str, "addresses": [str], "up?": bool, "carrier?": bool, "mtu?": int}
    },
    "addresses": [str],
    "route": str,
    "cpus": int,
    "memory_mb": int,
    "swap": bool,
    "swap_at_boot": bool,
    "systemd": bool,
    "cgroups": {"version": int, "controllers": [str]},
    "modules": {None: str},
    "sysctls": {None: str},
    "sysctl_files": [(str, str, str)],
    "selinux": {"mode": str, "configured": str},
    "directories": {
        None: {
            "mount": str,
            "type": str,
            "read_only": bool,
            "free_mb?": int,
            "free_inodes?": int,
            "ftype?": bool,
        }
    },
    "leftovers": [str],
    "minion_id": str,
    "minion_options": [(str, str, str)],
    "minion_key": str,
    "master_key": str,
    "ports": [int],
    "listeners": [(str, int, str)],
    "connections": {None: str},
    "listen": {None: {"problem": str, "heard": [str]}},
    "resolve": {None: str},
    "name_servers": {None: bool},
    "fsync": {"path": str, "problem": str, "writes?": int, "p99_ms?": float},
    "packages": [str],
    "missing_directories": [str],
    "services": {None: {"active": bool, "enabled": bool}},
    "paths": {None: {"gateway": str, "mtu": int, "passes": bool}},
    "workload_paths": {None: {"passes": bool, "problem": str}},
    "filters": {"nftables": str, "iptables": str, "iptables_legacy": str},
    "repositories": {
        "has_dnf": bool,
        "enabled": [
            {"id": str, "problem": str, "is_certain": bool, "is_optional": bool, "channels": [str]}
        ],
        "plugins": [str],
        "is_prepared": bool,
    },
    "elapsed": float,
    "time": float,
}


def facts(request):
    """Return all facts within ``request["seconds"]``; read the clock last, right before the answer
    is sent.
    """
    host = InspectedHost(request)
    # Read the ports before this script itself listens.
    gathered = dict.fromkeys(QUICK, None)
    gathered["ports"] = attempt(listening, host)
    gathered["listeners"] = attempt(listeners, host)

    def quick():
        for name, look in QUICK.items():
            gathered[name] = attempt(look, host)

    works = {name: lambda look=look: look(host) for name, look in SLOW.items()}
    slow = parallel(dict(works, quick=quick), host.deadline)
    del slow["quick"]
    elapsed = round(time.monotonic() - host.started, 3)
    now = time.time() + (host.sources.get("clock") or 0)
    return dict(gathered, elapsed=elapsed, time=now, **slow)


def answer(text, mark=MARK):
    """Return the answer of a script with this mark from its output, None if no line has it.

    The sender of the script calls this function.
    """
    lines = [line for line in text.splitlines() if line.startswith(mark)]
    try:
        document = json.loads(lines[-1][len(mark) :]) if lines else None
    except (ValueError, RecursionError):
        return None
    return document if isinstance(document, dict) else None


def main(arguments):
    """Print one line and exit without waiting for threads that hang."""
    print(MARK + json.dumps(facts(json.loads(arguments[0]) if arguments else {})), flush=True)
    os._exit(0)


if __name__ == "__main__":
    main(sys.argv[1:])
