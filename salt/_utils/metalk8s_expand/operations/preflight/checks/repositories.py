"""Judge dnf's attempt to resolve the deployment's packages on the host."""

from __future__ import annotations

import re

from metalk8s_expand.cluster.config.check_names import CheckName
from metalk8s_expand.operations.preflight.checks.context import (
    CheckContext,
    CheckFailure,
    Severity,
    UnknownFactError,
)
from metalk8s_expand.operations.preflight.checks.registry import check
from metalk8s_expand.platform import dnf_messages
from metalk8s_expand.platform.hints import Command, Hint

# The IDs of the cluster's own repositories start with this.
CLUSTER_PREFIX = "metalk8s-"
# These checks report why dnf could not be tried.
PREREQUISITES = (
    CheckName.OS,
    CheckName.PRIVILEGE,
    CheckName.DISK,
    CheckName.FILESYSTEM,
    CheckName.ARTIFACTS,
)


@check(CheckName.REPOSITORIES)
def check_repositories(host: CheckContext) -> CheckFailure | None:
    """Check that the host's dnf can resolve the deployment's packages, without installing them.

    Limits: It runs only on MetalK8s, and not on a prepared host. It misses a wrong signature or
    a conflict between files. dnf downloads the metadata of all enabled repositories, and modular
    packages that may lack theirs, to a temporary directory in ``/var/cache``; after three minutes,
    the result is unknown. Its plugins run as usual, so subscription-manager may refresh its list of
    repositories.
    """
    if host.dnf is None or host.dnf["outcome"] == "resolved":
        return None
    output = host.dnf["output"]
    if host.dnf["outcome"] == "unknown":
        raise _build_unknown(output)
    found = f"dnf reports: {output}"
    wanted = f"dnf can install the packages of version {host.node.version}"
    severity = Severity.WARNING if host.has_software else Severity.ERROR
    is_missing = re.search(dnf_messages.MISSING_PACKAGE, output)
    unavailable = re.search(dnf_messages.UNAVAILABLE_REPOSITORY, output)
    # A repository that dnf may skip only explains a missing package.
    if unavailable and (is_missing or dnf_messages.SKIPPED_REPOSITORIES not in output):
        return _report_repository(host, unavailable["subject"], found, wanted)
    if is_missing and host.dnf["outcome"] == "no-repositories":
        hint = Hint(
            "enable the host's OS repositories, which on RHEL takes a registration or a mirror; to"
            " list them, run as root on the host: ",
            Command("dnf repolist --all"),
        )
        return CheckFailure(found, wanted, hint, severity, code="repositories-none-enabled")
    # The deployment has its own ways to replace the packages of another release.
    if host.preparation and host.preparation.version != host.node.version:
        severity = Severity.WARNING
    general = Hint("fix what dnf reports on the host, and then run: ", host.node.command())
    advice = dnf_messages.find_hint(output, "the host") or general
    if host.dnf["outcome"] == "locked":
        advice = Hint(
            "delete the version lock that hides this package; to find it, run as root on the"
            " host: ",
            Command("cat /etc/dnf/plugins/versionlock.list"),
        )
    return CheckFailure(found, wanted, advice, severity, code="repositories-dnf-failed")


def _build_unknown(reason: str) -> UnknownFactError:
    return UnknownFactError(f"could not resolve the packages: {reason}", None, PREREQUISITES)


def _report_repository(host: CheckContext, name: str, found: str, wanted: str) -> CheckFailure:
    """Report a repository whose metadata dnf could not read."""
    severity = Severity.WARNING if host.has_software else Severity.ERROR
    if not name.startswith(CLUSTER_PREFIX):
        hint = Hint(
            f"correct the URL of {name} or the network path to it, or disable that repository if it"
            " is not needed; to test it, run as root on the host: ",
            Command(f"dnf makecache --repo={name}"),
        )
        if host.cluster.has_proxy:
            hint = Hint(
                "check proxy in /etc/dnf/dnf.conf, since dnf does not use the proxies of"
                " bootstrap.yaml; to test it, run as root on the host: ",
                Command(f"dnf makecache --repo={name}"),
            )
        return CheckFailure(found, wanted, hint, severity, code="repositories-unavailable")
    if "GPG" not in found:
        # The deployment need not use every repository that the cluster serves.
        raise _build_unknown(found)
    return CheckFailure(
        found,
        wanted,
        "the cluster's metadata is not signed; on the host, move repo_gpgcheck=1 from"
        " /etc/dnf/dnf.conf to each section in /etc/yum.repos.d",
        severity,
        code="repositories-signature-required",
    )
