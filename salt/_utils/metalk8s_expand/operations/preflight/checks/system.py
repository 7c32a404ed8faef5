"""Check the host's operating system, kernel, sysctls and clock."""

from __future__ import annotations

import re
import shlex
from collections.abc import Mapping, Sequence
from fnmatch import fnmatchcase
from posixpath import basename

from metalk8s_expand.cluster.config.preflight import CheckName
from metalk8s_expand.deployments.interface.host_profile import HostProfile
from metalk8s_expand.operations.preflight.checks.context import (
    RHEL_FAMILY,
    CheckContext,
    CheckFailure,
    Severity,
    SysctlFileFacts,
    UnknownFactError,
    check,
    require_fact,
    suggest_as_root,
)
from metalk8s_expand.platform.messages import Command, Hint

# Maps Kubernetes architecture names to the kernel's names.
KERNEL_ARCHITECTURES = {"amd64": "x86_64", "arm64": "aarch64"}
# The host's Python only has to run the copy of the master's Salt that salt-ssh sends. That also
# runs on the master's own Python, if it is older than this.
MIN_PYTHON_VERSION = (3, 9)
# The kernel modules that a deployment may need.
MODULES = ("overlay", "br_netfilter", "nf_conntrack")
# br_netfilter cannot be loaded without these.
BRIDGE_MODULES = ("bridge", "stp", "llc")
# modprobe ignores these directives when it is given a module's name. systemd obeys them at boot.
BOOT_ONLY_DIRECTIVES = ("blacklist", "modprobe.blacklist")
CGROUP_CONTROLLERS = ("cpu", "cpuset", "memory", "pids")
# Comments out the entries whose third field, the type, is swap.
DISABLE_FSTAB_SWAP = r"sed -i.bak -E 's/^\s*[^#[:space:]]\S*\s+\S+\s+swap\b/#&/' /etc/fstab"
# These apply only if the saltenv lists no sysctls.
DEFAULT_SYSCTLS: Mapping[str, str] = {
    "net.ipv4.ip_forward": "1",
    "net.bridge.bridge-nf-call-iptables": "1",
}
# The interfaces that Flannel and Calico create to forward the traffic of Pods.
POD_INTERFACES = ("cni0", "tunl0", "cali0")
# The kernel's defaults are sufficient, but a host with lower values fails under load.
MIN_VALUES: Mapping[str, int] = {
    "fs.inotify.max_user_instances": 128,
    "fs.inotify.max_user_watches": 8_192,
    "kernel.pid_max": 32_768,
}
# The name sorts after the numbered files, one of which may be what lowers a limit.
LIMITS_FILE = "/etc/sysctl.d/zz-kubernetes-limits.conf"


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
    advice = Hint(f"make python3 on the host run Python {wanted}")
    if host.distribution in RHEL_FAMILY and host.major_release == "8":
        # The package python3 of RHEL 8 is 3.6, and keeps the name until the alternative is set.
        command = "dnf install python39 && alternatives --set python3 /usr/bin/python3.9"
        advice = Hint("on RHEL 8, ", suggest_as_root(command))
    return CheckFailure(actual, wanted, advice)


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
        suggest_as_root(f"dnf install {program} && alternatives --set python3 {program}"),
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
            suggest_as_root(command),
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
        hint = suggest_as_root(f"swapoff --all && {disable_at_boot}")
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
        suggest_as_root(DISABLE_FSTAB_SWAP),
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
    modules = _list_required_modules(host.profile)
    missing = [name for name in modules if states.get(name) == "missing"]
    if missing:
        return CheckFailure(
            f"no {', '.join(missing)}",
            "loaded, built in or loadable",
            "reboot the host if its kernel was upgraded since it started; otherwise install the"
            " package with the modules of the running kernel",
        )
    if failure := _check_module_bans(host, states):
        return failure
    unknown = [name for name in modules if states.get(name) is None]
    if unknown:
        raise UnknownFactError(
            f"the host has no list of kernel modules, so the state of {', '.join(unknown)} is"
            " unknown",
            suggest_as_root(f"modprobe --all --dry-run {' '.join(unknown)}"),
        )
    return None


def _list_required_modules(profile: HostProfile) -> list[str]:
    """A deployment only loads br_netfilter to set its sysctls, which MetalK8s 132 has dropped."""
    filters_bridges = any(key.startswith("net.bridge.") for key in _get_deployed_values(profile))
    return [name for name in MODULES if filters_bridges or name != "br_netfilter"]


def _check_module_bans(host: CheckContext, states: Mapping[str, str | None]) -> CheckFailure | None:
    """Report settings that disable a required module. It is a warning if only a reboot does."""
    modules = _list_required_modules(host.profile)
    bans = []
    severity = Severity.WARNING
    for source, directive, module in require_fact(host.facts.get("module_bans"), "module_bans"):
        required = "br_netfilter" if module in BRIDGE_MODULES else module
        if required not in modules or states.get(required) == "builtin":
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


def list_sysctls_to_query(profile: HostProfile) -> tuple[str, ...]:
    return tuple({**_get_deployed_values(profile), **profile.ipv6_sysctls, **MIN_VALUES})


@check(CheckName.SYSCTLS)
def check_sysctls(host: CheckContext) -> CheckFailure | None:
    """Check that no file overrides the deployment's sysctls or makes the deployment fail,
    and that no kernel limit is too low.

    A low limit alone is a warning. The deployment sets its sysctls, so only the files that are
    applied after its own matter. A saltenv that lists sysctls also fails if it cannot parse one.

    Limits: MetalK8s sets its own sysctls, so their current values do not matter. Its deployment
    fails if ``/etc/sysctl.conf``, or a file that sorts after ``60-metalk8s.conf``, gives one of
    them another value, even a higher one, sets any key twice, or is malformed.
    """
    deployed = _get_deployed_values(host.profile)
    if ":" in (host.cluster.pod_cidr or ""):
        deployed = {**deployed, **host.profile.ipv6_sysctls}
    overrides = _find_overrides(host, deployed)
    rejected = _find_rejected_files(host)
    # Raising a limit that the deployment sets would itself be an override.
    minimums = {key: minimum for key, minimum in MIN_VALUES.items() if key not in deployed}
    current_values = require_fact(host.facts.get("sysctls"), "sysctls")
    too_low = []
    raised = []
    unknown = []
    for key, minimum in minimums.items():
        value = str(current_values.get(key) or "")
        if not value.isdigit():
            unknown.append(key)
        elif int(value) < minimum:
            too_low.append(f"{key} = {value}")
            raised.append(f"{key}={minimum}")

    if overrides:
        lines = []
        for path, values in overrides.items():
            lines += [f"{key} = {value} in {path}" for key, value in values.items()]
        command = " && ".join(_format_removal(path, list(keys)) for path, keys in overrides.items())
        return CheckFailure(
            "; ".join([*lines, *rejected, *too_low]),
            ", ".join(f"{key} = {value}" for key, value in deployed.items()),
            Hint(
                "to disable the lines that override the deployment's values, run as root on the"
                " host: ",
                Command(command),
            ),
            code="sysctls-overridden",
        )
    if rejected:
        return CheckFailure(
            "; ".join([*rejected, *too_low]),
            "files that have only comments and KEY = VALUE lines, with each key once",
            "correct these files on the host, because the deployment fails on them",
            code="sysctls-file-rejected",
        )
    if too_low:
        settings = " ".join(raised)
        return CheckFailure(
            "; ".join(too_low),
            ", ".join(f"{key} >= {minimum}" for key, minimum in minimums.items()),
            suggest_as_root(f"sysctl --write {settings} >> {LIMITS_FILE}"),
            Severity.WARNING,
            code="sysctls-too-low",
        )
    if unknown:
        raise UnknownFactError(
            f"could not read {', '.join(unknown)}",
            Hint("run on the host: ", Command(f"sysctl {' '.join(unknown)}")),
        )
    return None


def _get_deployed_values(profile: HostProfile) -> Mapping[str, str]:
    listed = profile.requirements.sysctls
    return DEFAULT_SYSCTLS if listed is None else listed


def _get_parsed_files(host: CheckContext) -> Mapping[str, SysctlFileFacts]:
    """Return the sysctl files as the deployment parses them, if its saltenv lists sysctls."""
    if not host.profile.requirements.sysctls:
        return {}
    return require_fact(host.facts.get("sysctl_ini"), "sysctl_files")


def _is_applied_later(host: CheckContext, path: str) -> bool:
    # /etc/sysctl.conf is applied last, and its name also sorts after the deployment's file.
    return basename(path) > basename(host.profile.sysctl_file)


def _find_overrides(host: CheckContext, deployed: Mapping[str, str]) -> dict[str, dict[str, str]]:
    """Return the conflicting values by file and key, as systemd or the deployment reads them."""
    settings = list(require_fact(host.facts.get("sysctl_files"), "sysctl_files"))
    for path, file in _get_parsed_files(host).items():
        settings += [(path, key, value) for key, value in file["values"].items()]
    overrides: dict[str, dict[str, str]] = {}
    for path, key, value in settings:
        if key in deployed:
            conflicts = value != deployed[key] and _is_applied_later(host, path)
        else:
            is_zero = re.fullmatch(r"(0x)?0+", value) is not None
            conflicts = is_zero and _controls_forwarding(host, path, key)
        if conflicts:
            overrides.setdefault(path, {})[key] = value
    return overrides


def _controls_forwarding(host: CheckContext, path: str, pattern: str) -> bool:
    """Return whether a key or glob in this file overrides net.ipv4.ip_forward for Pod traffic."""
    addresses = {host.node.address, *host.find_plane_addresses(host.cluster.workload_plane)}
    # udev applies an interface's settings when it appears, whatever the order of the files.
    names = [*POD_INTERFACES, *(name for each in addresses for name in host.find_interfaces(each))]
    if _is_applied_later(host, path):
        names += ["all", "default"]
    return any(fnmatchcase(f"net.ipv4.conf.{name}.forwarding", pattern) for name in names)


def _find_rejected_files(host: CheckContext) -> list[str]:
    """Describe each file on which the deployment fails, whatever values it sets."""
    problems = []
    for path, file in _get_parsed_files(host).items():
        if path in host.profile.forbidden_sysctl_files:
            problems.append(f"{path} has the name of the deployment's file and must be removed")
        elif file["problem"] and _is_applied_later(host, path):
            problems.append(f"{path} {file['problem']}")
    return problems


def _format_removal(path: str, keys: Sequence[str]) -> str:
    """Return the command that comments out these keys in a sysctl file."""
    names = "|".join(re.sub(r"[*?\[]", r"[\g<0>]", key).replace(".", "[./]") for key in keys)
    script = shlex.quote(rf"s,^\s*-?({names})\s*[=:],#&,I")
    if path.startswith(("/etc/", "/run/")):
        # 99-sysctl.conf is usually a symlink to /etc/sysctl.conf, which sysctl also reads directly.
        return f"sed -i --follow-symlinks -E {script} {shlex.quote(path)}"
    # An upgrade would restore a package's file. A file of the same name in /etc replaces it.
    replacement = f"/etc/sysctl.d/{basename(path)}"
    return f"sed -E {script} {shlex.quote(path)} > {shlex.quote(replacement)}"
