"""Check the host's operating system, kernel, sysctls and clock."""

from __future__ import annotations

import re
import shlex
from collections.abc import Iterable, Mapping, Sequence
from fnmatch import fnmatchcase
from posixpath import basename

from metalk8s_expand.cluster.config.preflight import CheckName
from metalk8s_expand.deployments.interface.host_profile import HostProfile
from metalk8s_expand.operations.preflight.checks.context import (
    RHEL_FAMILY,
    CheckContext,
    CheckFailure,
    Failures,
    Severity,
    UnknownFactError,
    check,
    require,
    suggest_as_root,
)
from metalk8s_expand.platform.messages import Command, Hint

KERNEL_ARCHITECTURES = {"amd64": "x86_64", "arm64": "aarch64"}
# For the copy of the master's Salt that salt-ssh sends. That also runs on the master's own Python.
MIN_PYTHON_VERSION = (3, 9)
MODULES = ("overlay", "br_netfilter", "nf_conntrack")
# br_netfilter cannot be loaded without these.
BRIDGE_MODULES = ("bridge", "stp", "llc")
CGROUP_CONTROLLERS = ("cpu", "cpuset", "memory", "pids")
# Comments out the entries whose third field, the type, is swap.
DISABLE_FSTAB_SWAP = r"sed -i.bak -E 's/^\s*[^#[:space:]]\S*\s+\S+\s+swap\b/#&/' /etc/fstab"
# These apply only if the saltenv lists no sysctls.
DEFAULT_SYSCTLS = {"net.ipv4.ip_forward": "1", "net.bridge.bridge-nf-call-iptables": "1"}
# The interfaces that Flannel and Calico create to forward the traffic of Pods.
POD_INTERFACES = ("cni0", "tunl0", "cali0")
# The kernel's defaults are sufficient, but a host with lower values fails under load.
MIN_VALUES = {
    "fs.inotify.max_user_instances": 128,
    "fs.inotify.max_user_watches": 8_192,
    "kernel.pid_max": 32_768,
}
# The name sorts after the numbered files, one of which may be what lowers a limit.
LIMITS_FILE = "/etc/sysctl.d/zz-kubernetes-limits.conf"


@check(CheckName.OS)
def check_os(host: CheckContext) -> Failures:
    """Check that the deployment supports the host's operating system."""
    release = require(host.facts.get("system"), "operating system")
    found = f"{release['id'] or 'an unknown system'} {release['version'] or 'of unknown version'}"
    major, hint = host.major_release, "reinstall the host with one of these"
    if oldest := host.profile.systems:
        if not (
            release["id"] in oldest and major.isdigit() and int(major) >= oldest[release["id"]]
        ):
            wanted = ", ".join(f"{name} {version}" for name, version in oldest.items())
            yield CheckFailure(found, f"{wanted}, or newer", hint, Severity.WARNING)
        return
    listed = host.profile.requirements.systems
    if not listed:
        raise UnknownFactError(f"{found}, and the saltenv's list of systems cannot be read")
    if major not in listed.get(release["id"], ()):
        wanted = ", ".join(f"{name} {' or '.join(majors)}" for name, majors in listed.items())
        severity = Severity.WARNING if host.keeps_installation else Severity.ERROR
        yield CheckFailure(found, wanted, hint, severity)


@check(CheckName.ARCHITECTURE)
def check_architecture(host: CheckContext) -> Failures:
    """Check that the host's CPU architecture matches the binaries that will be installed."""
    actual = require(host.facts.get("architecture"), "architecture")
    bootstrap = KERNEL_ARCHITECTURES.get(host.cluster.architecture, host.cluster.architecture)
    expected = host.profile.architecture or bootstrap
    if not expected and actual in KERNEL_ARCHITECTURES.values():
        raise UnknownFactError(f"the host is {actual}, and the cluster's architecture is unknown")
    if actual != expected:
        wanted = expected or " or ".join(KERNEL_ARCHITECTURES.values())
        yield CheckFailure(actual, wanted, f"use a machine with the architecture {wanted}")


@check(CheckName.PYTHON)
def check_python(host: CheckContext) -> Failures:
    """Check that the host's Python can run what salt-ssh sends."""
    cluster = host.cluster
    version = tuple(require(host.facts.get("python"), "Python version"))
    # The master's pre-flight script installs and selects a Python itself.
    if cluster.pre_flight:
        return
    actual = _format_version(version)
    minimum = min(MIN_PYTHON_VERSION, cluster.master_python or MIN_PYTHON_VERSION)
    if version < minimum:
        wanted = f"{_format_version(minimum)} or newer"
        yield CheckFailure(actual, wanted, f"make python3 on the host run Python {wanted}")
    if not host.needs_salt_ssh or version[:2] == cluster.master_python:
        return
    if cluster.compiled_files is None:
        raise UnknownFactError(f"{actual}, and the master's thin_extra_mods cannot be read")
    # Without this tag, a module works with later versions too.
    if tagged := [name for name in cluster.compiled_files if ".cpython-" in name]:
        wanted = _format_version(cluster.master_python or ())
        program = f"/usr/bin/python{wanted}"
        yield CheckFailure(
            actual,
            f"{wanted}, for which the master's {tagged[0]} is built",
            suggest_as_root(f"dnf install {program} && alternatives --set python3 {program}"),
            explained_by=(CheckName.OS,),
            code="python-incompatible",
        )


def _format_version(numbers: Iterable[int]) -> str:
    return ".".join(map(str, numbers))


@check(CheckName.PRIVILEGE)
def check_privilege(host: CheckContext) -> Failures:
    """Check that the SSH user is root, or may run the deployment's commands through sudo."""
    if uid := require(host.facts.get("uid"), "SSH user ID"):
        yield CheckFailure(f"uid {uid}", "uid 0", "set ssh:sudo to true, or ssh:user to root")
    if not host.needs_salt_ssh:
        return
    programs = ["/usr/bin/yum"]
    if host.cluster.pre_flight and host.major_release == "8":
        programs.append("/usr/sbin/alternatives")
    rules = require(host.facts.get("sudo_commands"), "sudo rules")
    if refused := ", ".join(each for each in programs if not _is_permitted(each, rules)):
        line = f"{host.node.ssh.user} ALL=(root) NOPASSWD: {refused}"
        yield CheckFailure(
            f"sudo does not run {refused} without a password",
            "that it does, because the deployment installs Python that way",
            suggest_as_root("visudo", f"to add the line {line!r} at the end of sudoers"),
            code="privilege-sudo-restricted",
        )


def _is_permitted(program: str, rules: Sequence[str]) -> bool:
    # /bin and /sbin are links into /usr.
    paths = (program, program.removeprefix("/usr"))
    # The last matching rule decides. A regular expression may match.
    for rule in reversed(rules):
        pattern = re.sub(r"/$", "/*", rule.lstrip("!"))
        matches_any = pattern == "ALL" or pattern.startswith("^")
        if matches_any or any(fnmatchcase(path, pattern) for path in paths):
            return not rule.startswith("!")
    return False


@check(CheckName.SYSTEMD)
def check_systemd(host: CheckContext) -> Failures:
    """Check that the host's init system is systemd."""
    if not require(host.facts.get("systemd"), "init system"):
        yield CheckFailure("another init system", "systemd", "use a host that runs systemd")


@check(CheckName.CLOCK)
def check_clock(host: CheckContext) -> Failures:
    """Check that the host's clock is close to the master's and to the median of all hosts.

    Otherwise, certificates and leases that one host issues may not be valid on the others.
    """
    limit = host.thresholds.clock_skew_s
    skew = require(host.facts.get("time"), "time") - host.now
    median = skew if host.index.median_clock_skew is None else host.index.median_clock_skew
    # If most hosts differ from the master, a host that agrees with the master is not an outlier.
    is_outlier = abs(median) <= limit < abs(skew - median)
    if abs(skew) <= limit and not is_outlier:
        return
    has_peers = any(name != host.name for name in host.all_host_facts)
    if has_peers and abs(skew - median) <= limit < abs(median):
        advice = "most new hosts agree, so check the bootstrap node's clock first; run there: "
        hint = Hint(advice, Command("timedatectl"))
    else:
        # chronyd steps the clock only after a start. Later it slews it, which can take hours.
        chrony = "systemctl enable chronyd && systemctl restart chronyd"
        command = chrony if host.distribution in RHEL_FAMILY else "timedatectl set-ntp true"
        hint = suggest_as_root(command, "give the host the bootstrap node's time servers; then")
    found = f"{skew:+.1f} s from the master, {skew - median:+.1f} s from the median of the hosts"
    yield CheckFailure(found, f"at most {limit} s", hint)


@check(CheckName.SWAP)
def check_swap(host: CheckContext) -> Failures:
    """Check that swap is off, also after a reboot, unless the kubelets accept it.

    Limits: MetalK8s turns swap off and disables it in `/etc/fstab`, so only a systemd unit that
    turns it on again is reported there.
    """
    if host.cluster.accepts_swap:
        return
    is_on = require(host.facts.get("swap"), "swap status")
    units, is_in_fstab = host.facts.get("swap_units"), host.facts.get("swap_at_boot")
    if not units and host.profile.disables_swap:
        return
    if is_on or units or is_in_fstab:
        commands = ["swapoff --all"] if is_on else []
        if is_in_fstab:
            commands.append(DISABLE_FSTAB_SWAP)
        if units or not is_in_fstab:
            commands.append(f"systemctl mask {shlex.join(units or ['swap.target'])}")
        yield CheckFailure(
            "on" if is_on else "on after the next boot",
            "off",
            suggest_as_root(" && ".join(commands)),
            Severity.ERROR if is_on and not host.profile.disables_swap else Severity.WARNING,
            code="swap-on" if is_on else "swap-at-boot",
        )
    require(is_in_fstab, "swap entries in /etc/fstab")
    require(units, "swap units")


@check(CheckName.CGROUPS)
def check_cgroups(host: CheckContext) -> Failures:
    """Check that the cgroup version and the enabled controllers suit the kubelet."""
    cgroups = require(host.facts.get("cgroups"), "cgroup configuration")
    if missing := [name for name in CGROUP_CONTROLLERS if name not in cgroups["controllers"]]:
        yield CheckFailure(
            f"version {cgroups['version']} without {', '.join(missing)}",
            ", ".join(CGROUP_CONTROLLERS),
            "remove cgroup_disable from the host's kernel command line, and reboot",
        )
    if cgroups["version"] == 1 and host.cluster.refuses_cgroup_v1:
        # Only a warning, because the options that the deployment gives its kubelets may be unknown.
        yield CheckFailure(
            "version 1",
            "version 2, unless the kubelets set failCgroupV1 to false",
            "add systemd.unified_cgroup_hierarchy=1 to the host's kernel command line, and reboot",
            Severity.WARNING,
            code="cgroups-v1",
        )


@check(CheckName.KERNEL_MODULES)
def check_kernel_modules(host: CheckContext) -> Failures:
    """Check that each required kernel module is loaded, built in or loadable."""
    reported = require(host.facts.get("modules"), "kernel modules")
    states = {name: reported.get(name) for name in MODULES}
    # A deployment only loads br_netfilter to set its sysctls, which MetalK8s 132 has dropped.
    if not any(key.startswith("net.bridge.") for key in _get_deployed_sysctls(host.profile)):
        del states["br_netfilter"]
    if missing := [name for name, state in states.items() if state == "missing"]:
        hint = "install the modules of the running kernel, or reboot the host if that was upgraded"
        yield CheckFailure(f"no {', '.join(missing)}", "loaded, built in or loadable", hint)
    for source, directive, module in require(host.facts.get("module_bans"), "modprobe settings"):
        required = "br_netfilter" if module in BRIDGE_MODULES else module
        # Only systemd obeys such a blacklist, and it loads only br_netfilter at boot.
        is_boot_only = directive in ("blacklist", "modprobe.blacklist")
        is_harmless = is_boot_only and module != "br_netfilter"
        if required in states and states[required] != "builtin" and not is_harmless:
            is_fatal = states[required] == "loadable" and not is_boot_only
            yield CheckFailure(
                f"{directive} {module} in {source}",
                "modules that can be loaded, also after a reboot",
                "remove this setting on the host; on the kernel command line, that needs a reboot",
                Severity.ERROR if is_fatal else Severity.WARNING,
                code="kernel-modules-disabled",
            )
    for name, state in states.items():
        require(state, f"kernel module {name}")


def _get_deployed_sysctls(profile: HostProfile) -> Mapping[str, str]:
    listed = profile.requirements.sysctls
    return DEFAULT_SYSCTLS if listed is None else listed


def list_sysctls_to_query(profile: HostProfile) -> tuple[str, ...]:
    return tuple({**_get_deployed_sysctls(profile), **profile.ipv6_sysctls, **MIN_VALUES})


@check(CheckName.SYSCTLS)
def check_sysctls(host: CheckContext) -> Failures:
    """Check that no file overrides the deployment's sysctls or makes the deployment fail,
    and that no kernel limit is too low.

    Limits: MetalK8s sets its own sysctls, so their current values do not matter. Its deployment
    fails if `/etc/sysctl.conf`, or a file that sorts after `60-metalk8s.conf`, gives one of
    them another value, even a higher one, sets any key twice, or is malformed.
    """
    deployed = dict(_get_deployed_sysctls(host.profile))
    if ":" in (host.cluster.pod_cidr or ""):
        deployed.update(host.profile.ipv6_sysctls)
    settings = list(require(host.facts.get("sysctl_files"), "sysctl files"))
    rejected = []
    if host.profile.requirements.sysctls:
        for path, file in require(host.facts.get("sysctl_ini"), "sysctl files").items():
            settings += [(path, key, value) for key, value in file["values"].items()]
            if path in host.profile.forbidden_sysctl_files:
                rejected.append(f"{path} has the name of the deployment's file")
            elif file["problem"] and _is_applied_later(host, path):
                rejected.append(f"{path} {file['problem']}")
    overrides: dict[str, dict[str, str]] = {}
    for path, key, value in settings:
        is_changed = deployed.get(key, value) != value and _is_applied_later(host, path)
        if is_changed or _disables_forwarding(host, path, key, value):
            overrides.setdefault(path, {})[key] = value
    if overrides:
        lines = [
            f"{key} = {value} in {path}"
            for path in overrides
            for key, value in overrides[path].items()
        ]
        command = " && ".join(_format_removal(path, keys) for path, keys in overrides.items())
        yield CheckFailure(
            "; ".join([*lines, *rejected]),
            ", ".join(f"{key} = {value}" for key, value in deployed.items()),
            suggest_as_root(command, "to disable these lines"),
            code="sysctls-overridden",
        )
    if rejected:
        wanted, hint = "files that the deployment accepts", "correct or remove them on the host"
        yield CheckFailure("; ".join(rejected), wanted, hint, code="sysctls-file-rejected")
    # Raising a limit that the deployment sets would itself be an override.
    yield from _find_low_limits(host, [key for key in MIN_VALUES if key not in deployed])


def _is_applied_later(host: CheckContext, path: str) -> bool:
    # /etc/sysctl.conf is applied last, and its name also sorts after the deployment's file.
    return basename(path) > basename(host.profile.sysctl_file)


def _disables_forwarding(host: CheckContext, path: str, pattern: str, value: str) -> bool:
    """Return whether a key or glob for single interfaces overrides net.ipv4.ip_forward."""
    if not re.fullmatch(r"(0x)?0+", value):
        return False
    addresses = {host.node.address, *host.workload_addresses}
    # udev applies an interface's settings when it appears, whatever the order of the files.
    names = [*POD_INTERFACES, *(name for each in addresses for name in host.find_interfaces(each))]
    if _is_applied_later(host, path):
        names += ["all", "default"]
    return any(fnmatchcase(f"net.ipv4.conf.{name}.forwarding", pattern) for name in names)


def _format_removal(path: str, keys: Iterable[str]) -> str:
    names = "|".join(re.sub(r"[*?\[]", r"[\g<0>]", key).replace(".", "[./]") for key in keys)
    script = shlex.quote(rf"s,^\s*-?({names})\s*[=:],#&,I")
    if path.startswith(("/etc/", "/run/")):
        # 99-sysctl.conf is usually a symlink to /etc/sysctl.conf, which sysctl also reads directly.
        return f"sed -i --follow-symlinks -E {script} {shlex.quote(path)}"
    # An upgrade would restore a package's file. A file of the same name in /etc replaces it.
    replacement = f"/etc/sysctl.d/{basename(path)}"
    return f"sed -E {script} {shlex.quote(path)} > {shlex.quote(replacement)}"


def _find_low_limits(host: CheckContext, keys: Sequence[str]) -> Failures:
    current = require(host.facts.get("sysctls"), "sysctls")
    values = {key: int(text) for key in keys if (text := current.get(key)) and text.isdigit()}
    if low := [key for key in values if values[key] < MIN_VALUES[key]]:
        settings = " ".join(f"{key}={MIN_VALUES[key]}" for key in low)
        yield CheckFailure(
            "; ".join(f"{key} = {values[key]}" for key in low),
            f"at least {settings}",
            suggest_as_root(f"sysctl --write {settings} >> {LIMITS_FILE}"),
            Severity.WARNING,
            code="sysctls-too-low",
        )
    for key in keys:
        require(values.get(key), key)
