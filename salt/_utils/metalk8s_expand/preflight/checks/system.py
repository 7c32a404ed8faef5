"""Checks of the host's system and kernel, and that the host is the declared one and no copy.

The deployment sets some sysctls itself. For those, the check tests only that no file reverts them.
"""

from __future__ import annotations

from collections.abc import Mapping
from posixpath import basename

from metalk8s_expand.config.check_names import CheckName
from metalk8s_expand.nodes import address_conflicts
from metalk8s_expand.parsing.addresses import parse_address
from metalk8s_expand.preflight.checks import context
from metalk8s_expand.preflight.checks.context import (
    ERROR,
    MACHINE_ID,
    PRODUCT_UUID,
    WARNING,
    CheckContext,
    CheckFailure,
    UnknownFactError,
)
from metalk8s_expand.preflight.checks.registry import check

# The first supported major version by ID of os-release.
SYSTEMS: Mapping[str, int] = {
    "debian": 12,
    "ubuntu": 22,
    "rhel": 8,
    "rocky": 8,
    "almalinux": 8,
    "centos": 8,
}
# The same of MetalK8s's own deployment, whose packages are those of these systems.
SYSTEMS_OF_METALK8S: Mapping[str, int] = {"rhel": 8, "rocky": 8}
# The kernel's name of each architecture that Kubernetes has another name for.
MACHINES = {"amd64": "x86_64", "arm64": "aarch64"}
MACHINE_OF_METALK8S = "x86_64"
# Salt's minion includes its own Python; the host's Python only has to run salt-ssh's thin.
MINIMUM_PYTHON = (3, 9)
# The deployment loads these modules, so they must be loadable.
MODULES = ("overlay", "br_netfilter", "nf_conntrack")
CONTROLLERS = ("cpu", "cpuset", "memory", "pids")
# The deployment sets these in DEPLOYED_FILE. A file that the host applies later must not set other
# values.
DEPLOYED: Mapping[str, str] = {
    "net.ipv4.ip_forward": "1",
    "net.bridge.bridge-nf-call-iptables": "1",
}
DEPLOYED_FILE = "90-metalk8s.conf"
# MetalK8s sets one more, in a file that comes earlier.
DEPLOYED_BY_METALK8S: Mapping[str, str] = {**DEPLOYED, "net.bridge.bridge-nf-call-ip6tables": "1"}
FILE_OF_METALK8S = "60-metalk8s.conf"
# The deployment does not set these. The kernel's defaults are enough; a host with lower values
# fails under load.
MINIMUM: Mapping[str, int] = {
    "fs.inotify.max_user_instances": 128,
    "fs.inotify.max_user_watches": 8_192,
    "kernel.pid_max": 32_768,
}
SYSCTLS = (*DEPLOYED_BY_METALK8S, *MINIMUM)


@check(CheckName.OS)
def check_os(host: CheckContext) -> CheckFailure | None:
    """Check that MetalK8s's deployment supports the operating system, or this project is tested on
    it.
    """
    system = host.fact("system")
    systems = SYSTEMS if host.lists is None else SYSTEMS_OF_METALK8S
    major = str(system["version"]).partition(".")[0]
    first = systems.get(system["id"])
    if first is not None and major.isdigit() and int(major) >= first:
        return None
    shown = f"{system['id'] or 'an unknown system'} {system['version'] or 'of unknown version'}"
    wanted = ", ".join(f"{name} {version}" for name, version in systems.items()) + ", or newer"
    return CheckFailure(
        shown,
        wanted,
        "use a supported system, or continue and check the first node closely",
        WARNING,
    )


@check(CheckName.ARCHITECTURE)
def check_architecture(host: CheckContext) -> CheckFailure | None:
    """Check that the host can run the deployment's binaries: x86_64 for MetalK8s, and the
    architecture of the bootstrap node for the standalone deployment.

    The standalone deployment installs the same artifacts on every node.
    """
    machine = host.fact("architecture")
    expected = MACHINE_OF_METALK8S
    if host.lists is None:
        expected = MACHINES.get(host.surroundings.architecture, host.surroundings.architecture)
    if machine == expected:
        return None
    if not expected and machine in MACHINES.values():
        raise UnknownFactError(
            f"the host is {machine}, and the architecture of the artifacts is unknown",
            "kubectl get nodes --label-columns kubernetes.io/arch",
        )
    return CheckFailure(machine, expected or " or ".join(MACHINES.values()), "use another machine")


@check(CheckName.PYTHON)
def check_python(host: CheckContext) -> CheckFailure | None:
    """Check that the host's Python can run salt-ssh's thin."""
    version = tuple(host.fact("python"))
    if version >= MINIMUM_PYTHON:
        return None
    shown, wanted = ".".join(map(str, version)), ".".join(map(str, MINIMUM_PYTHON)) + " or newer"
    script = host.surroundings.pre_flight
    if script:
        remedy = f"nothing: {script} of the master installs one when salt-ssh connects"
        return CheckFailure(shown, wanted, remedy, WARNING)
    return CheckFailure(shown, wanted, "install a newer python3")


@check(CheckName.PRIVILEGE)
def check_privilege(host: CheckContext) -> CheckFailure | None:
    """Check that the roster's user is root, by login or through sudo."""
    uid = host.fact("uid")
    if uid == 0:
        return None
    return CheckFailure(f"uid {uid}", "uid 0", "set ssh:sudo to true, or ssh:user to root")


@check(CheckName.SYSTEMD)
def check_systemd(host: CheckContext) -> CheckFailure | None:
    """Check that systemd manages the services of the host."""
    if host.fact("systemd"):
        return None
    return CheckFailure("another init system", "systemd", "use a host that runs systemd")


@check(CheckName.CLOCK)
def check_clock(host: CheckContext) -> CheckFailure | None:
    """Check that the host's clock is close to the master's and to the median of all hosts.

    Certificates and leases made on one host are then valid on the other.
    """
    limit, skew, median = host.thresholds.clock_skew_s, host.skew, host.census.median_skew
    among = 0.0 if median is None else skew - median
    # If most hosts differ from the master, a host that agrees with the master is not an outlier.
    is_outlier = median is not None and abs(median) <= limit < abs(among)
    if abs(skew) <= limit and not is_outlier:
        return None
    shown = f"{skew:+.1f} s from the master, {among:+.1f} s from the median of the hosts"
    remedy = "set up time synchronization on this host, or on the master if its clock is wrong"
    return CheckFailure(shown, f"at most {limit} s", remedy)


@check(CheckName.HOSTNAME)
def check_hostname(host: CheckContext) -> CheckFailure | None:
    """Check that the host has the name of its node.

    The deployment sets the kubelet's node name, so a difference is a warning. The name of another
    node is an error.
    """
    reported = str(host.fact("hostname")).lower()
    short = reported.partition(".")[0]
    if host.name in (reported, short) or host.name.partition(".")[0] == reported:
        return None
    names = {reported, short} - {host.replaces.name if host.replaces else None}
    if any(name in host.everybody or name in host.surroundings.nodes for name in names):
        return CheckFailure(
            f"{reported}, which is another node",
            host.name,
            "correct the node's address or ssh:host in the pillar",
        )
    return CheckFailure(reported, host.name, f"hostnamectl set-hostname {host.name}", WARNING)


@check(CheckName.MACHINE_ID)
def check_machine_id(host: CheckContext) -> CheckFailure | None:
    """Check that no other host or Node has the same machine ID."""
    own = str(host.fact("machine_id"))
    twins = host.find_duplicates(MACHINE_ID, [own])
    if own and not twins:
        return None
    shown = f"{own}, also on {', '.join(twins)}" if own else "none"
    return CheckFailure(
        shown, "a unique one", "rm /etc/machine-id; systemd-machine-id-setup; reboot"
    )


@check(CheckName.PRODUCT_UUID)
def check_product_uuid(host: CheckContext) -> CheckFailure | None:
    """Check that no other host or Node has the same product UUID.

    The firmware of a container has none. That matters only if another host has one.
    """
    unknown = host.facts.get("product_uuid") is None
    if unknown and PRODUCT_UUID not in host.census.kinds:
        return None
    own = str(host.fact("product_uuid"))
    twins = host.find_duplicates(PRODUCT_UUID, [own])
    if not twins:
        return None
    remedy = (
        "give the virtual machine a unique UUID; if its firmware reports a constant, skip this"
        " check"
    )
    return CheckFailure(f"{own}, also on {', '.join(twins)}", "a unique one", remedy)


@check(CheckName.MAC)
def check_mac(host: CheckContext) -> CheckFailure | None:
    """Check that no other host or Node has the MAC of the interface with the declared address.

    An interface without a MAC, such as a tunnel, cannot have the MAC of another host.
    """
    twins = host.find_duplicates(context.MAC, host.macs)
    if twins:
        shown = f"{', '.join(host.macs)}, also on {', '.join(twins)}"
        return CheckFailure(
            shown, "a unique one", "give the virtual machine's network card a unique MAC address"
        )
    own = host.node.address
    listed = any(own in interface["addresses"] for interface in host.fact("interfaces").values())
    if not listed and own in host.fact("addresses"):
        raise UnknownFactError("the host does not report the interface with the node's address")
    for name, interface in host.fact("interfaces").items():
        if own in interface["addresses"] and interface["mac"] is None:
            raise UnknownFactError(f"the host does not report the MAC of {name}")
    return None


@check(CheckName.ADDRESS)
def check_address(host: CheckContext) -> CheckFailure | None:
    """Check that the host has the declared address and that no other host or Node has it."""
    own, addresses = host.node.address, host.fact("addresses")
    if own not in addresses:
        found = [one for one in map(parse_address, addresses) if one]
        usable = [str(one) for one in found if not (one.is_loopback or one.is_link_local)]
        return CheckFailure(
            ", ".join(usable) or "none", own, "correct the node's address or ssh:host in the pillar"
        )
    if host.replaces:
        return CheckFailure(
            f"{own}, also on Node {host.replaces.name}, which is not installed on this host",
            "a unique one",
            address_conflicts.advise_replacement(host.node, host.replaces.owner),
        )
    twins = host.find_duplicates(context.ADDRESS, [own])
    if not twins:
        return None
    return CheckFailure(
        f"{own}, also on {', '.join(twins)}", "a unique one", "remove the address from one of them"
    )


@check(CheckName.SWAP)
def check_swap(host: CheckContext) -> CheckFailure | None:
    """Check that swap is off: the kubelet does not start with it, unless it is configured to
    (failSwapOn).

    MetalK8s's own deployment turns swap off.
    """
    if not host.fact("swap"):
        matters = host.lists is None and not host.surroundings.accepts_swap
        if matters and host.fact("swap_at_boot"):
            turn_off = "run swapoff --all, and remove swap from /etc/fstab"
            return CheckFailure("on after the next boot", "off", turn_off, WARNING)
        return None
    if host.lists is not None:
        remedy = "nothing, if the memory is large enough: MetalK8s's deployment turns swap off"
        return CheckFailure("on", "off", remedy, WARNING)
    severity = WARNING if host.surroundings.accepts_swap else ERROR
    return CheckFailure("on", "off", "run swapoff --all, and remove swap from /etc/fstab", severity)


@check(CheckName.CGROUPS)
def check_cgroups(host: CheckContext) -> CheckFailure | None:
    """Check that the cgroup controllers that the kubelet needs are enabled."""
    cgroup_facts = host.fact("cgroups")
    missing = [name for name in CONTROLLERS if name not in cgroup_facts["controllers"]]
    if not missing:
        return None
    remedy = "enable them on the kernel's command line (cgroup_enable=...) and reboot"
    return CheckFailure(
        f"version {cgroup_facts['version']} without {', '.join(missing)}",
        ", ".join(CONTROLLERS),
        remedy,
    )


@check(CheckName.KERNEL_MODULES)
def check_kernel_modules(host: CheckContext) -> CheckFailure | None:
    """Check that each module is loaded, built in or loadable."""
    states = host.fact("modules")
    missing = [name for name in MODULES if states.get(name) == "missing"]
    if missing:
        remedy = (
            "reboot if the kernel was replaced; otherwise install the modules of the running kernel"
            " (uname -r)"
        )
        return CheckFailure(f"no {', '.join(missing)}", "loaded, built in or loadable", remedy)
    unknown = [name for name in MODULES if states.get(name) is None]
    if unknown:
        raise UnknownFactError(
            f"the host has no list of kernel modules, so the state of {', '.join(unknown)} is"
            " unknown",
            "run modprobe on the host",
        )
    return None


@check(CheckName.SYSCTLS)
def check_sysctls(host: CheckContext) -> CheckFailure | None:
    """Check that no file reverts the deployment's sysctls at boot, and that no limit is low.

    A reverted value is an error. A low value alone is a warning.
    """
    file, values = DEPLOYED_FILE, DEPLOYED
    if host.lists is not None:
        file, values = FILE_OF_METALK8S, DEPLOYED_BY_METALK8S
    undone = [
        f"{key} = {value} in {path}"
        for path, key, value in host.fact("sysctl_files")
        if basename(path) > file and value != values.get(key, value)
    ]
    current = {key: str(host.fact("sysctls").get(key) or "") for key in MINIMUM}
    low = [
        f"{key} = {value}"
        for key, value in current.items()
        if value.isdigit() and int(value) < MINIMUM[key]
    ]
    if undone:
        remedy = f"remove these lines: the file is applied after /etc/sysctl.d/{file}"
        wanted = ", ".join(f"{key} = {value}" for key, value in values.items())
        return CheckFailure("; ".join([*undone, *low]), wanted, remedy)
    if low:
        wanted = ", ".join(f"{key} >= {value}" for key, value in MINIMUM.items())
        return CheckFailure(
            "; ".join(low), wanted, "raise them with a file in /etc/sysctl.d", WARNING
        )
    unknown = [key for key, value in current.items() if not value.isdigit()]
    if unknown:
        raise UnknownFactError(
            f"the host does not report {', '.join(unknown)}", f"sysctl {' '.join(unknown)}"
        )
    return None
