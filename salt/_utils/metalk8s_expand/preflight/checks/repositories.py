"""Check the OS repositories of a host that MetalK8s deploys.

MetalK8s serves only its own packages. Their dependencies, such as container-selinux, come from the
host's BaseOS and AppStream repositories, which may have any name.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from metalk8s_expand.config.check_names import CheckName
from metalk8s_expand.preflight.checks.context import (
    ERROR,
    WARNING,
    CheckContext,
    CheckFailure,
    UnknownFactError,
)
from metalk8s_expand.preflight.checks.registry import check

# The request asks which repositories have these words in their ID, name or URL.
CHANNELS = ("baseos", "appstream")
# MetalK8s installs these from the OS repositories. A host that has them may have been prepared for
# an offline installation.
OS_PACKAGES = ("yum-utils", "container-selinux")
WANTED = "working BaseOS and AppStream repositories"
MAX_LISTED = 5


@check(CheckName.REPOSITORIES)
def check_repositories(host: CheckContext) -> CheckFailure | None:
    """Check that the host can read its OS repositories, from which MetalK8s installs packages.

    It is an error only if dnf would certainly fail.
    """
    if host.lists is None:
        return None
    facts = host.fact("repositories")
    enabled = facts["enabled"]
    if not enabled and not facts["has_dnf"]:
        raise UnknownFactError(
            "the host has no dnf, so its repositories were not tested",
            "use a system that MetalK8s supports",
            ("os",),
        )
    # Plugins can add repositories and rewrite their URLs. A deployed node has its packages.
    is_certain = not facts["plugins"] and not host.is_resumed
    if not enabled:
        return _report_none_enabled(host, is_certain and not facts["is_prepared"])
    failed = [item for item in enabled if item["problem"]]
    if failed:
        is_fatal = any(item["is_certain"] and not item["is_optional"] for item in failed)
        all_fail = all(item["problem"] and item["is_certain"] for item in enabled)
        is_fatal = is_fatal or (all_fail and not facts["is_prepared"])
        return _report_failed(host, failed, is_certain and is_fatal)
    missing = [name for name in CHANNELS if not any(name in item["channels"] for item in enabled)]
    if missing:
        raise UnknownFactError(
            f"no enabled repository is recognizable as {' or '.join(missing)}",
            f"make sure that the host finds the packages: dnf list {' '.join(OS_PACKAGES)}",
        )
    return None


def _report_none_enabled(host: CheckContext, is_certain: bool) -> CheckFailure:
    is_rhel = (host.facts.get("system") or {}).get("id") == "rhel"
    severity = ERROR if is_certain else WARNING
    if is_rhel:
        remedy = "run subscription-manager register, or add a mirror; then: dnf makecache"
        return CheckFailure("no OS repository is enabled", WANTED, remedy, severity)
    return CheckFailure(
        "no OS repository is enabled",
        WANTED,
        "enable them in /etc/yum.repos.d; then: dnf makecache",
        severity,
    )


def _report_failed(
    host: CheckContext, failed: Sequence[Mapping[str, Any]], is_certain: bool
) -> CheckFailure:
    problems = [f"{item['id']}: {item['problem']}" for item in failed[:MAX_LISTED]]
    if len(failed) > MAX_LISTED:
        problems.append(f"and {len(failed) - MAX_LISTED} more")
    severity = ERROR if is_certain else WARNING
    if host.surroundings.has_proxy:
        remedy = (
            "check proxy in /etc/dnf/dnf.conf, since dnf does not use the proxies of"
            " bootstrap.yaml; then: dnf makecache"
        )
        return CheckFailure("; ".join(problems), WANTED, remedy, severity)
    return CheckFailure(
        "; ".join(problems),
        WANTED,
        "make them reachable, or disable those that are not needed; then: dnf makecache",
        severity,
    )
