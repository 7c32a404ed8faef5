"""Check the host's operating system, kernel and clock."""

from __future__ import annotations

import shlex
from collections.abc import Mapping, Sequence
from fnmatch import fnmatchcase

from metalk8s_expand.cluster.config.check_names import CheckName
from metalk8s_expand.operations.preflight.checks.context import (
    RHEL_FAMILY,
    CheckContext,
    CheckFailure,
    Severity,
    UnknownFactError,
    require_fact,
)
from metalk8s_expand.operations.preflight.checks.registry import check
from metalk8s_expand.platform.hints import Command, Hint

# Maps Kubernetes architecture names to the kernel's names.
KERNEL_ARCHITECTURES = {"amd64": "x86_64", "arm64": "aarch64"}
# The host's Python only has to run the copy of the master's Salt that salt-ssh sends. That also
# runs on the master's own Python, if it is older than this.
MIN_PYTHON_VERSION = (3, 9)
# The deployment loads these kernel modules.
MODULES = ("overlay", "br_netfilter", "nf_conntrack")
# br_netfilter cannot be loaded without these.
BRIDGE_MODULES = ("bridge", "stp", "llc")
# modprobe ignores these directives when it is given a module's name. systemd obeys them at boot.
BOOT_ONLY_DIRECTIVES = ("blacklist", "modprobe.blacklist")
CGROUP_CONTROLLERS = ("cpu", "cpuset", "memory", "pids")
# Comments out the entries whose third field, the type, is swap.
DISABLE_FSTAB_SWAP = r"sed -i.bak -E 's/^\s*[^#[:space:]]\S*\s+\S+\s+swap\b/#&/' /etc/fstab"


@check(CheckName.OS)
def check_os(host: CheckContext) -> CheckFailure | None:
    """Check that the deployment supports the host's operating system."""
    release = require_fact(host.facts.get("system"), "system")
    found = f"{release['id'] or 'an unknown system'} {release['version'] or 'of unknown version'}"
    supported = host.profile.systems
    if not supported:
        return _check_saltenv_systems(host, found)
    oldest = supported.get(release["id"])
    if oldest is not None and host.major_release.isdigit() and int(host.major_release) >= oldest:
        return None
    return CheckFailure(
        found,
        ", ".join(f"{name} {version}" for name, version in supported.items()) + ", or newer",
        "use a supported system, or continue and check the first node closely",
        Severity.WARNING,
    )


def _check_saltenv_systems(host: CheckContext, found: str) -> CheckFailure | None:
    supported = host.profile.requirements.systems
    if not supported:
        return CheckFailure(
            f"{found}, and the saltenv's list of systems cannot be read",
            f"a system that version {host.node.version} supports",
            "compare it with the systems of the existing nodes",
            Severity.WARNING,
            code="os-unverified",
        )
    if host.major_release in supported.get(host.distribution, ()):
        return None
    systems = ", ".join(f"{name} {' or '.join(majors)}" for name, majors in supported.items())
    return CheckFailure(
        found,
        f"a system that version {host.node.version} supports: {systems}",
        "reinstall the host with one of these",
        Severity.WARNING if host.keeps_installation else Severity.ERROR,
    )


@check(CheckName.ARCHITECTURE)
def check_architecture(host: CheckContext) -> CheckFailure | None:
    """Check that the host's CPU architecture matches the binaries that will be installed.

    Unless the deployment requires a particular one, that is the bootstrap node's architecture.
    """
    actual = require_fact(host.facts.get("architecture"), "architecture")
    bootstrap = KERNEL_ARCHITECTURES.get(host.cluster.architecture, host.cluster.architecture)
    expected = host.profile.architecture or bootstrap
    if actual == expected:
        return None
    if not expected and actual in KERNEL_ARCHITECTURES.values():
        raise UnknownFactError(
            f"the host is {actual}, and the architecture of the artifacts is unknown",
            Hint(
                "compare it with the nodes, on the bootstrap node: ",
                Command("kubectl get nodes --label-columns kubernetes.io/arch"),
            ),
        )
    wanted = expected or " or ".join(KERNEL_ARCHITECTURES.values())
    return CheckFailure(actual, wanted, f"use a machine with the architecture {wanted}")


@check(CheckName.PYTHON)
def check_python(host: CheckContext) -> CheckFailure | None:
    """Check that the host's Python can run what salt-ssh sends."""
    version = tuple(require_fact(host.facts.get("python"), "python"))
    minimum = min(MIN_PYTHON_VERSION, host.cluster.master_python or MIN_PYTHON_VERSION)
    actual = ".".join(map(str, version))
    if version >= minimum:
        return _check_compiled_modules(host, actual)
    wanted = ".".join(map(str, minimum)) + " or newer"
    script = host.cluster.pre_flight
    if script:
        hint = f"no action is needed, because the master's {script} installs one"
        return CheckFailure(actual, wanted, hint, Severity.WARNING)
    if host.distribution in RHEL_FAMILY and host.major_release == "8":
        # The package python3 of RHEL 8 is 3.6, and keeps the name until the alternative is set.
        return CheckFailure(
            actual,
            wanted,
            Hint(
                "on RHEL 8, run as root on the host: ",
                Command("dnf install python39 && alternatives --set python3 /usr/bin/python3.9"),
            ),
        )
    return CheckFailure(actual, wanted, f"make python3 on the host run Python {wanted}")


def _check_compiled_modules(host: CheckContext, actual: str) -> CheckFailure | None:
    """Report a Python that cannot import the modules that were compiled for the master's."""
    cluster = host.cluster
    wanted = ".".join(map(str, cluster.master_python or ()))
    # The pre-flight script selects a Python itself.
    if not host.needs_salt_ssh or cluster.pre_flight or actual.startswith(f"{wanted}."):
        return None
    if cluster.compiled_files is None:
        return CheckFailure(
            f"{actual}, and the master's thin_extra_mods cannot be read",
            "a Python that can import those modules",
            "compare it with python3 on the existing nodes",
            Severity.WARNING,
            code="python-unverified",
        )
    # Without this tag, a module works with later versions too.
    tagged = [name for name in cluster.compiled_files if ".cpython-" in name]
    if not tagged:
        return None
    program = f"/usr/bin/python{wanted}"
    return CheckFailure(
        actual,
        f"{wanted}, for which the master's {tagged[0]} is built",
        Hint(
            "run as root on the host: ",
            Command(f"dnf install {program} && alternatives --set python3 {program}"),
        ),
        explained_by=(CheckName.OS,),
        code="python-incompatible",
    )


@check(CheckName.PRIVILEGE)
def check_privilege(host: CheckContext) -> CheckFailure | None:
    """Check that the SSH user is root, or may run the deployment's commands through sudo."""
    uid: int = require_fact(host.facts.get("uid"), "uid")
    if uid == 0:
        return _check_sudo_rules(host) if host.needs_salt_ssh else None
    return CheckFailure(f"uid {uid}", "uid 0", "set ssh:sudo to true, or ssh:user to root")


def _check_sudo_rules(host: CheckContext) -> CheckFailure | None:
    """Report the programs with which the deployment cannot install Python."""
    programs = ["/usr/bin/yum"]
    if host.cluster.pre_flight and host.major_release == "8":
        programs.append("/usr/sbin/alternatives")
    rules = require_fact(host.facts.get("sudo_commands"), "sudo_commands")
    refused = [each for each in programs if not _is_permitted(each, rules)]
    if not refused:
        return None
    line = f"{host.node.ssh.user} ALL=(root) NOPASSWD: {', '.join(refused)}"
    return CheckFailure(
        f"sudo does not run {', '.join(refused)} without a password",
        "that it does, because the deployment installs Python that way",
        Hint(
            f"add the line {line!r} at the end of sudoers; run as root on the host: ",
            Command("visudo"),
        ),
        code="privilege-sudo-restricted",
    )


def _is_permitted(program: str, rules: Sequence[str]) -> bool:
    """The last matching rule decides."""
    matching = [rule for rule in rules if _matches(rule.lstrip("!"), program)]
    return bool(matching) and not matching[-1].startswith("!")


def _matches(rule: str, program: str) -> bool:
    """Return whether a command of sudoers may match a program. A regular expression may."""
    if rule == "ALL" or rule.startswith("^"):
        return True
    pattern = f"{rule}*" if rule.endswith("/") else rule
    # /bin and /sbin are links into /usr.
    return fnmatchcase(program, pattern) or fnmatchcase(program.removeprefix("/usr"), pattern)


@check(CheckName.SYSTEMD)
def check_systemd(host: CheckContext) -> CheckFailure | None:
    """Check that the host's init system is systemd."""
    has_systemd: bool = require_fact(host.facts.get("systemd"), "systemd")
    if has_systemd:
        return None
    return CheckFailure("another init system", "systemd", "use a host that runs systemd")


@check(CheckName.CLOCK)
def check_clock(host: CheckContext) -> CheckFailure | None:
    """Check that the host's clock is close to the master's and to the median of all hosts.

    This ensures that certificates and leases issued on one host are valid on the others.
    """
    limit = host.thresholds.clock_skew_s
    skew = host.clock_skew
    median = host.index.median_clock_skew
    skew_from_median = 0.0 if median is None else skew - median
    # If most hosts differ from the master, a host that agrees with the master is not an outlier.
    is_outlier = median is not None and abs(median) <= limit < abs(skew_from_median)
    if abs(skew) <= limit and not is_outlier:
        return None
    found = f"{skew:+.1f} s from the master, {skew_from_median:+.1f} s from the median of the hosts"
    wanted = f"at most {limit} s"
    has_peers = any(name != host.name for name in host.all_host_facts)
    if has_peers and median is not None and abs(skew_from_median) <= limit < abs(median):
        return CheckFailure(
            found,
            wanted,
            Hint(
                "most new hosts agree with each other, so check the bootstrap node's clock first;"
                " run there: ",
                Command("timedatectl"),
                "; then give all machines the same time servers",
            ),
        )
    if host.distribution in RHEL_FAMILY:
        # chronyd steps the clock only after a start. Later it slews it, which can take hours.
        command = "systemctl enable chronyd && systemctl restart chronyd"
    else:
        command = "timedatectl set-ntp true"
    return CheckFailure(
        found,
        wanted,
        Hint(
            "give the host the same time servers as the bootstrap node, then run as root on the"
            " host: ",
            Command(command),
            "; if the bootstrap node's clock is the wrong one, correct that instead",
        ),
    )


@check(CheckName.SWAP)
def check_swap(host: CheckContext) -> CheckFailure | None:
    """Check that swap is off. On MetalK8s, which turns it off itself, this is only a warning.

    The kubelet does not start with swap unless failSwapOn is false. A deployment that turns swap
    off itself disables only the entries of /etc/fstab.
    """
    has_swap: bool = require_fact(host.facts.get("swap"), "swap")
    units = host.facts.get("swap_units")
    if units and not host.cluster.accepts_swap:
        command = f"swapoff --all && systemctl mask {shlex.join(units)}"
        if host.facts.get("swap_at_boot"):
            command += f" && {DISABLE_FSTAB_SWAP}"
        return CheckFailure(
            f"turned on at each boot by {', '.join(units)}",
            "off",
            Hint("run as root on the host: ", Command(command)),
            Severity.ERROR if has_swap and not host.profile.disables_swap else Severity.WARNING,
            code="swap-on" if has_swap else "swap-at-boot",
        )
    if has_swap and host.profile.disables_swap:
        return CheckFailure(
            "on",
            "off",
            "no action is needed if the host has enough memory; the deployment turns swap off",
            Severity.WARNING,
            code="swap-on",
        )
    if has_swap:
        # Swap that is not in /etc/fstab comes from a systemd unit, such as that of zram.
        is_in_fstab = host.facts.get("swap_at_boot") is not False
        disable_at_boot = DISABLE_FSTAB_SWAP if is_in_fstab else "systemctl mask swap.target"
        hint = Hint("run as root on the host: ", Command(f"swapoff --all && {disable_at_boot}"))
        severity = Severity.WARNING if host.cluster.accepts_swap else Severity.ERROR
        return CheckFailure("on", "off", hint, severity, code="swap-on")
    if host.profile.disables_swap or host.cluster.accepts_swap:
        return None
    has_swap_at_boot: bool = require_fact(host.facts.get("swap_at_boot"), "swap_at_boot")
    if not has_swap_at_boot:
        require_fact(units, "swap_units")
        return None
    return CheckFailure(
        "on after the next boot",
        "off",
        Hint("run as root on the host: ", Command(DISABLE_FSTAB_SWAP)),
        Severity.WARNING,
        code="swap-at-boot",
    )


@check(CheckName.CGROUPS)
def check_cgroups(host: CheckContext) -> CheckFailure | None:
    """Check that the cgroup version and the enabled controllers suit the kubelet."""
    cgroups = require_fact(host.facts.get("cgroups"), "cgroups")
    missing = [name for name in CGROUP_CONTROLLERS if name not in cgroups["controllers"]]
    if missing:
        return CheckFailure(
            f"version {cgroups['version']} without {', '.join(missing)}",
            ", ".join(CGROUP_CONTROLLERS),
            "remove cgroup_disable from the host's kernel command line and reboot; if the host is a"
            " container, delegate these controllers to it",
        )
    if cgroups["version"] != 1 or not host.cluster.refuses_cgroup_v1:
        return None
    # Only a warning, because the options that the deployment gives its kubelets may be unknown.
    return CheckFailure(
        "version 1",
        "version 2, without which the kubelet of Kubernetes 1.35 and newer does not start",
        "add systemd.unified_cgroup_hierarchy=1 to the host's kernel command line and reboot,"
        " unless the kubelets set failCgroupV1 to false",
        Severity.WARNING,
        code="cgroups-v1",
    )


@check(CheckName.KERNEL_MODULES)
def check_kernel_modules(host: CheckContext) -> CheckFailure | None:
    """Check that each required kernel module is loaded, built in or loadable."""
    states = require_fact(host.facts.get("modules"), "modules")
    missing = [name for name in MODULES if states.get(name) == "missing"]
    if missing:
        return CheckFailure(
            f"no {', '.join(missing)}",
            "loaded, built in or loadable",
            "reboot the host if its kernel was upgraded since it started; otherwise install the"
            " package with the modules of the running kernel",
        )
    if failure := _check_module_bans(host, states):
        return failure
    unknown = [name for name in MODULES if states.get(name) is None]
    if unknown:
        raise UnknownFactError(
            f"the host has no list of kernel modules, so the state of {', '.join(unknown)} is"
            " unknown",
            Hint(
                "run as root on the host: ",
                Command(f"modprobe --all --dry-run {' '.join(unknown)}"),
            ),
        )
    return None


def _check_module_bans(host: CheckContext, states: Mapping[str, str | None]) -> CheckFailure | None:
    """Report settings that disable a required module. It is a warning if only a reboot does."""
    bans = []
    severity = Severity.WARNING
    for source, directive, module in require_fact(host.facts.get("module_bans"), "module_bans"):
        required = "br_netfilter" if module in BRIDGE_MODULES else module
        if required not in MODULES or states.get(required) == "builtin":
            continue
        if directive in BOOT_ONLY_DIRECTIVES:
            # The other modules are loaded by name or as a dependency when they are needed.
            if module != "br_netfilter":
                continue
        elif states.get(required) == "loadable":
            severity = Severity.ERROR
        bans.append(f"{directive} {module} in {source}")
    if not bans:
        return None
    return CheckFailure(
        "; ".join(bans),
        "modules that can be loaded, also after a reboot",
        "remove these settings on the host; a change of the kernel command line needs a reboot",
        severity,
        code="kernel-modules-disabled",
    )
