"""Render the preflight checks, with the severities, limits and thresholds in their source.

The first paragraph of a check's docstring says what it requires. A last paragraph that starts with
"Limits:" is shown too. The paragraphs in between are for readers of the code.
"""

from __future__ import annotations

import inspect
import re
import sys
from collections.abc import Callable

from docs.generator.markdown import format_table
from docs.generator.pillar import render_thresholds
from metalk8s_expand.cluster.config.preflight import THRESHOLD_KEYS
from metalk8s_expand.deployments.metalk8s import host_profile as metalk8s
from metalk8s_expand.deployments.standalone import host_profile as standalone
from metalk8s_expand.operations.preflight import findings
from metalk8s_expand.operations.preflight.checks import resources

DUPLICATE_HOSTS = """\
### Duplicate hosts

The preflight also looks for another machine with the node's minion ID (`duplicate-host`). This
cannot be skipped, and a run looks again before it registers or deploys the node. It misses:

* A copy that is off, cannot reach the master, or responds more than two seconds after the
  original. Such a copy has the minion's key, so it can request the node's secrets later.
* A copy with exactly the same addresses, unless the check `address` finds it.
* A copy of a host that could not be [prepared](prepare.md). `health` finds it after the deployment.

It also looks for a host that was removed with `force=True` and is running again
(`removed-host-returned`). Without a running minion, that host is missed whenever the Node shows the
replacement's address.
"""


def describe_requirement(name: str) -> str:
    """Return what a check requires, from its docstring, to follow "Check that"."""
    summary = (findings.CHECKS[name].__doc__ or "").split("\n\n")[0]
    return " ".join(summary.split()).removeprefix("Check that ").replace(", and that ", ", and ")


def render_checks() -> str:
    return "\n".join([_checks(), _limits(), render_thresholds(), _disk_space(), DUPLICATE_HOSTS])


def _checks() -> str:
    rows = []
    for name, check in findings.CHECKS.items():
        source = _read_source(check)
        severity = "error or warning" if "Severity.WARNING" in source else "error"
        keys = [
            f"`{key}`"
            for key, limit in THRESHOLD_KEYS.items()
            if f"thresholds.{key}" in source or f"`{name}`" in limit.description
        ]
        text = describe_requirement(name)
        rows.append((f"`{name}`", severity, text[:1].upper() + text[1:], ", ".join(keys)))
    introduction = (
        "A run checks all hosts before it changes any, and `preflight` runs only these checks. Each"
        " finding says how to fix it. Only an `error` stops a run; `unknown` means that the check"
        " could not tell. For `leftovers` and `stale-node`, which protect other clusters and nodes,"
        " that is an error. To skip a check, list its name in `preflight:skip`, either for all"
        " nodes or for one."
    )
    table = format_table(("Check", "Severity", "What it checks", "Thresholds"), rows)
    return f"## Preflight checks\n\n{introduction}\n\n{table}"


def _limits() -> str:
    rows = [
        (f"`{name}`", text)
        for name, check in findings.CHECKS.items()
        if (text := (check.__doc__ or "").partition("Limits:")[2])
    ]
    introduction = (
        "On MetalK8s, `packages`, `ports`, `services` and `sysctls` take their lists from the"
        f" saltenv's `{metalk8s.DEFAULTS_FILE}` and the master's pillar. If a node's own pillar"
        " overrides a list, skip that check for the node."
    )
    table = format_table(("Check", "Limits"), rows)
    return f"### Limits of the checks\n\n{introduction}\n\n{table}"


def _disk_space() -> str:
    footprints = {
        "MetalK8s (low estimates)": metalk8s.PROFILE.footprint,
        "standalone": standalone.PROFILE.footprint,
    }
    paths = sorted({path for footprint in footprints.values() for path in footprint})
    software = [
        (name, *(str(footprint[path].megabytes) if path in footprint else "" for path in paths))
        for name, footprint in footprints.items()
    ]
    defaults = resources.DEFAULT_EVICTION_HARD
    eviction = [
        (f"`{path}`", defaults[f"{name}.available"], defaults[f"{name}.inodesFree"])
        for path, name in resources.KUBELET_FILESYSTEMS.items()
    ]
    data = ", ".join(f"`{path}`" for path in resources.DATA_DIRECTORIES)
    return f"""\
### Disk space

`disk_mb` and `disk_inodes` apply to the file systems of {data}.
Other file systems need the space below, in MB, for the software. The amounts add up for directories
on the same file system.

{format_table(("Deployment", *(f"`{path}`" for path in paths)), software)}
`disk` also requires the kubelet's eviction thresholds, plus the amounts above on a new host. Images
are not counted, so leave a margin.

{format_table(("File system of", "Free space", "Free inodes"), eviction)}
These are the kubelet's defaults. The check follows `evictionHard` and `evictionSoft` if the pillar
sets them: in `kubelet:config` of the master's pillar on MetalK8s, or in `metalk8s:cluster:kubelet`
for the standalone deployment.
"""


def _read_source(function: Callable[..., object]) -> str:
    """Return the source of a function, and of those of its module that it calls."""
    module = vars(sys.modules[function.__module__])
    reached = [inspect.unwrap(function)]
    for caller in reached:
        for name in re.findall(r"\b(_\w+)\(", inspect.getsource(caller)):
            if inspect.isfunction(module.get(name)) and module[name] not in reached:
                reached.append(module[name])
    return "".join(map(inspect.getsource, reached))
