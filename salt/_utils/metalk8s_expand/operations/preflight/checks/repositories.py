"""Check the OS repositories, from which a deployment installs its packages' dependencies."""

from __future__ import annotations

from collections.abc import Sequence

from metalk8s_expand.cluster.config.check_names import CheckName
from metalk8s_expand.operations.preflight.checks.context import (
    CheckContext,
    CheckFailure,
    Severity,
    UnknownFactError,
    require_fact,
)
from metalk8s_expand.operations.preflight.checks.facts import RepositoryStatus
from metalk8s_expand.operations.preflight.checks.registry import check
from metalk8s_expand.platform.hints import Command, Hint

MAX_LISTED_REPOSITORIES = 5


@check(CheckName.REPOSITORIES)
def check_repositories(host: CheckContext) -> CheckFailure | None:
    """Check that the host can read its OS repositories, if the deployment installs packages.

    It is an error only if dnf would certainly fail.
    """
    required = host.profile.os_repositories
    if required is None:
        return None
    wanted = f"working {required.description}"
    dnf = require_fact(host.facts.get("repositories"), "repositories")
    enabled = dnf["enabled"]
    if not enabled and not dnf["has_dnf"]:
        raise UnknownFactError(
            "the host has no dnf, so its repositories were not tested",
            "use a supported system",
            (CheckName.OS,),
        )
    if dnf["requires_signed_index"] and not host.has_software:
        return CheckFailure(
            "repo_gpgcheck is on for all repositories",
            "off for those of the cluster, whose metadata is not signed",
            "on the host, move repo_gpgcheck=1 from /etc/dnf/dnf.conf to each section in"
            " /etc/yum.repos.d",
            code="repositories-signature-required",
        )
    # Plugins can add repositories and rewrite their URLs.
    is_conclusive = not dnf["plugins"] and not host.has_software
    if not enabled:
        return _report_none_enabled(host, wanted, is_conclusive and not dnf["is_prepared"])
    failed = [repo for repo in enabled if repo["problem"]]
    if failed:
        required_repo_fails = any(repo["is_certain"] and not repo["is_optional"] for repo in failed)
        all_repos_fail = all(repo["problem"] and repo["is_certain"] for repo in enabled)
        dnf_fails = required_repo_fails or (all_repos_fail and not dnf["is_prepared"])
        return _report_failed(host, failed, wanted, is_conclusive and dnf_fails)
    missing = []
    for channel in required.channels_by_system.get(host.distribution, required.channels):
        if not any(channel in repo["channels"] for repo in enabled):
            missing.append(channel)
    if missing:
        raise UnknownFactError(
            f"no enabled repository is recognizable as {' or '.join(missing)}",
            Hint(
                "enable what is missing, unless a mirror has it under another name; to list the"
                " repositories, run on the host: ",
                Command("dnf repolist --all"),
            ),
        )
    return None


def _report_none_enabled(host: CheckContext, wanted: str, is_fatal: bool) -> CheckFailure:
    release = host.facts.get("system")
    severity = Severity.ERROR if is_fatal else Severity.WARNING
    if release and release.get("id") == "rhel":
        hint = Hint(
            "add a mirror in /etc/yum.repos.d, or run as root on the host: ",
            Command("subscription-manager register && dnf makecache"),
        )
        return CheckFailure(
            "no OS repository is enabled",
            wanted,
            hint,
            severity,
            code="repositories-none-enabled",
        )
    return CheckFailure(
        "no OS repository is enabled",
        wanted,
        Hint(
            "enable them in /etc/yum.repos.d; to test them, run as root on the host: ",
            Command("dnf makecache"),
        ),
        severity,
        code="repositories-none-enabled",
    )


def _report_failed(
    host: CheckContext, failed: Sequence[RepositoryStatus], wanted: str, is_fatal: bool
) -> CheckFailure:
    problems = [f"{repo['id']}: {repo['problem']}" for repo in failed[:MAX_LISTED_REPOSITORIES]]
    if len(failed) > MAX_LISTED_REPOSITORIES:
        problems.append(f"and {len(failed) - MAX_LISTED_REPOSITORIES} more")
    severity = Severity.ERROR if is_fatal else Severity.WARNING
    if host.cluster.has_proxy:
        hint = Hint(
            "check proxy in /etc/dnf/dnf.conf, since dnf does not use the proxies of"
            " bootstrap.yaml; to test it, run as root on the host: ",
            Command("dnf makecache"),
        )
        return CheckFailure(
            "; ".join(problems), wanted, hint, severity, code="repositories-unavailable"
        )
    return CheckFailure(
        "; ".join(problems),
        wanted,
        Hint(
            "correct their URLs in /etc/yum.repos.d or the network path to them, or set enabled=0"
            " for those that are not needed; to test them, run as root on the host: ",
            Command("dnf makecache"),
        ),
        severity,
        code="repositories-unavailable",
    )
