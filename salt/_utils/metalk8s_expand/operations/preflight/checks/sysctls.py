"""Check the host's sysctls and the files that set them.

The deployment sets the sysctls that it needs, so their current values do not matter. However, no
file that is applied after the deployment's file may set different values. A saltenv that lists
its sysctls enforces this, and also fails if it cannot parse such a file.
"""

from __future__ import annotations

import re
import shlex
from collections.abc import Mapping, Sequence
from fnmatch import fnmatchcase
from posixpath import basename

from metalk8s_expand.cluster.config.check_names import CheckName
from metalk8s_expand.deployments.interface.host_profile import HostProfile
from metalk8s_expand.operations.preflight.checks.context import (
    CheckContext,
    CheckFailure,
    Severity,
    UnknownFactError,
    require_fact,
)
from metalk8s_expand.operations.preflight.checks.facts import SysctlFileFacts
from metalk8s_expand.operations.preflight.checks.registry import check
from metalk8s_expand.platform.hints import Command, Hint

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


def list_sysctls_to_query(profile: HostProfile) -> tuple[str, ...]:
    """Return the names of the sysctls to look for on a new host."""
    return tuple({**_get_deployed_values(profile), **profile.ipv6_sysctls, **MIN_VALUES})


@check(CheckName.SYSCTLS)
def check_sysctls(host: CheckContext) -> CheckFailure | None:
    """Check that no file overrides the deployment's sysctls or makes the deployment fail,
    and that no kernel limit is too low.

    A low limit alone is a warning.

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
            Hint(
                "run as root on the host: ", Command(f"sysctl --write {settings} >> {LIMITS_FILE}")
            ),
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
    if profile.requirements.sysctls is None:
        return DEFAULT_SYSCTLS
    return profile.requirements.sysctls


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
    names = list(POD_INTERFACES)
    for name, interface in (host.facts.get("interfaces") or {}).items():
        if addresses.intersection(interface["addresses"]):
            names.append(name)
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
