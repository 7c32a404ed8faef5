"""Evaluate the certificates that nodes report: which expire soon, and how to renew them."""

from __future__ import annotations

import shlex
from collections.abc import Callable, Collection, Iterator, Mapping
from dataclasses import dataclass
from typing import TypedDict

from metalk8s_expand.cluster.certificates import files, signing_policies
from metalk8s_expand.cluster.certificates.entries import CertificateEntry, KeyStatus
from metalk8s_expand.platform.console.formatting import format_count
from metalk8s_expand.platform.hints import Command, Hint, Text
from metalk8s_expand.platform.parsing import scalars
from metalk8s_expand.platform.parsing.reader import Reader
from metalk8s_expand.platform.problems import Problem, to_problem

# The certificates of one node, by purpose.
NodeCertificates = Mapping[str, CertificateEntry]
# The certificates of each node. A text is the reason why they could not be retrieved.
CertificatesByNode = Mapping[str, NodeCertificates | Text]
# The saltenv of each node whose version is known.
SaltenvsByNode = Mapping[str, str]

# The Salt master's kubeconfig is reported under this node name and purpose, unless a node reports
# the same certificate. The name is not a valid node name, so it cannot collide with one.
MASTER = "(this master)"
KUBECONFIG = "kubeconfig"

_CA_PURPOSES = {
    *signing_policies.AUTHORITIES,
    *files.METALK8S_AUTHORITIES,
    *map(files.get_authority_purpose, files.KUBECONFIGS),
}
_KUBECONFIG_PURPOSES = {KUBECONFIG, *files.KUBECONFIGS}
# Only these are evaluated. The PKI directory may also contain old copies, and certificates that
# belong to other programs.
_KNOWN_PURPOSES = {
    signing_policies.SALT_API,
    *signing_policies.PATHS,
    *files.METALK8S_CERTIFICATES,
    *_CA_PURPOSES,
    *_KUBECONFIG_PURPOSES,
}
# MetalK8s uses and renews the certificates of its add-ons only on the bootstrap node. Its guide to
# virtual IPs leaves copies on all nodes.
_NODE_PURPOSES = _KNOWN_PURPOSES.difference(files.METALK8S_CERTIFICATES)
_SALT_MASTER_PURPOSES = (signing_policies.SALT_API, "master-kubeconfig.conf")
# Every deployed node has one of these: the first without MetalK8s, the second with it.
_KUBELET_CLIENT_PURPOSES = ("kubelet-client", files.KUBELET_KUBECONFIG)

DAY_S = 86_400
MAX_THRESHOLD_DAYS = 3_650


class ExpirySummary(TypedDict, total=False):
    """The certificate of a node that expires first, as ``status`` and ``health`` return it."""

    # The purpose of the certificate.
    first: str
    not_after: str
    days_left: float
    # Why some or all certificates could not be read. If none could, the keys above are absent.
    unknown: str
    # The commands that this reason suggests, if any.
    commands: list[str]


@dataclass(frozen=True)
class Renewal:
    """The facts about a cluster that are needed to tell an operator how to renew a certificate."""

    # Takes a node and a certificate's path. None if the cluster's deployment is unknown.
    build_command: Callable[[str, str], Command] | None = None
    # The paths of the kubeconfigs that this command renews too.
    kubeconfigs: Collection[str] = ()
    # Where the rotation of a CA is explained, if not in our own documentation.
    authority_guide: str = ""
    # The node that runs the Salt master.
    master: str = "BOOTSTRAP"
    # Returns where a documentation file, such as ``docs/restrict-kubeconfig.md``, is installed.
    locate_document: Callable[[str], str] = lambda name: name

    def format_hint(self, node: str, purpose: str, path: str) -> Text | None:
        """Return the command that renews a certificate, or a pointer to the documentation."""
        if purpose in _CA_PURPOSES:
            guide = self.authority_guide or self.locate_document("docs/standalone.md")
            return f"see {guide}"
        if purpose in _KUBECONFIG_PURPOSES and path not in self.kubeconfigs:
            return f"see {self.locate_document('docs/restrict-kubeconfig.md')}"
        if self.build_command is None:
            return None
        target = self.master if node == MASTER else node
        return Hint("renew it: ", self.build_command(target, path))


@dataclass(frozen=True)
class ExpiryThresholds:
    """The thresholds for reporting a certificate that is about to expire."""

    # A certificate with fewer days left is a problem.
    error: int = 7
    # A certificate with fewer days left causes a warning.
    warning: int = 30


def parse_expiry_thresholds(reader: Reader) -> ExpiryThresholds:
    """Parse the pillar's ``metalk8s_expand:certificates``. ``reader`` collects any errors."""
    defaults = ExpiryThresholds()
    parse_days = scalars.integer(0, MAX_THRESHOLD_DAYS)
    error_days = reader.take("error_days", parse_days, defaults.error)
    warning_days = reader.take("warning_days", parse_days, defaults.warning)
    if warning_days < error_days:
        hint = f"write at least {error_days}, the value of error_days"
        reader.add_problem(
            reader.get_path("warning_days"), warning_days, "is smaller than error_days", hint
        )
    reader.finish()
    return ExpiryThresholds(error_days, warning_days)


def find_first_to_expire(certificates: NodeCertificates) -> ExpirySummary | None:
    """Return the certificate that expires first, or None if none could be read.

    CA certificates count. Unrecognized files, such as old copies in the PKI directory, do not.
    """
    candidates = [
        (entry["seconds_left"], purpose)
        for purpose, entry in _select_known(certificates).items()
        if "seconds_left" in entry
    ]
    if not candidates:
        return None
    seconds_left, purpose = min(candidates)
    return {
        "first": purpose,
        "not_after": certificates[purpose]["not_after"],
        "days_left": round(seconds_left / DAY_S, 2),
    }


def format_sync_command(node: str, saltenv: str | None) -> Command:
    """Return the command that updates this project's modules on a node's minion."""
    saltenv = saltenv or "metalk8s-VERSION"
    return Command(shlex.join(["salt", node, "saltutil.sync_all", f"saltenv={saltenv}"]))


def describe_unreadable(
    node: str, certificates: NodeCertificates, saltenvs: SaltenvsByNode
) -> list[Problem]:
    """Return a message for each unreadable certificate of a node.

    There is also a message if the node did not report its kubelet's client certificate.
    """
    messages = [
        to_problem(f"{entry['path']}: {entry['error']}")
        for entry in _select_known(certificates).values()
        if "error" in entry
    ]
    if message := _describe_missing_kubelet(node, certificates, saltenvs):
        messages.append(to_problem(message))
    return messages


def find_problems(
    certificates_by_node: CertificatesByNode, limits: ExpiryThresholds, renewal: Renewal = Renewal()
) -> list[Problem]:
    """Return a message for each certificate problem that is an error rather than a warning.

    These are: fewer than ``limits.error`` days left, an unreadable file, a missing or wrong key, a
    port that does not serve the certificate on disk, and a node that could not be queried.
    """
    problems = []
    for node, certificates in _drop_duplicate_master(certificates_by_node).items():
        if not isinstance(certificates, Mapping):
            problems.append(
                to_problem(Hint(f"the certificates of {node} are unknown: ", certificates))
            )
            continue
        for purpose, entry in _select_known(certificates).items():
            problems.extend(_find_entry_problems(node, purpose, entry, limits, renewal))
    return problems


def find_warnings(
    certificates_by_node: CertificatesByNode, limits: ExpiryThresholds, renewal: Renewal = Renewal()
) -> list[Problem]:
    """Return a warning for each certificate that expires soon, but not soon enough to be an error.

    Such a certificate has at least ``limits.error`` but fewer than ``limits.warning`` days left.
    """
    warnings = []
    for node, certificates in _drop_duplicate_master(certificates_by_node).items():
        if not isinstance(certificates, Mapping):
            continue
        for purpose, entry in _select_known(certificates).items():
            if "seconds_left" not in entry:
                continue
            if limits.error * DAY_S <= entry["seconds_left"] < limits.warning * DAY_S:
                warnings.append(_describe_expiry(node, purpose, entry, renewal))
    return warnings


def find_missing_certificates(
    certificates_by_node: CertificatesByNode, saltenvs: SaltenvsByNode
) -> list[Problem]:
    """Return a message for each node that did not report its kubelet's client certificate."""
    problems = []
    for node, certificates in certificates_by_node.items():
        if not isinstance(certificates, Mapping):
            continue
        if reason := _describe_missing_kubelet(node, certificates, saltenvs):
            problems.append(to_problem(Hint(f"some certificates of {node} are unknown: ", reason)))
    return problems


def find_stale_ports(certificates: NodeCertificates) -> list[Problem]:
    """Return a message for each port that does not serve the certificate that is on disk."""
    problems = []
    for purpose, entry in certificates.items():
        if problem := _find_port_problem(purpose, entry):
            problems.append(problem)
    return problems


def _select_known(certificates: NodeCertificates) -> NodeCertificates:
    is_bootstrap = any(purpose in certificates for purpose in _SALT_MASTER_PURPOSES)
    known = _KNOWN_PURPOSES if is_bootstrap else _NODE_PURPOSES
    return {purpose: entry for purpose, entry in certificates.items() if purpose in known}


def _describe_missing_kubelet(
    node: str, certificates: NodeCertificates, saltenvs: SaltenvsByNode
) -> Hint | None:
    if node == MASTER or any(purpose in certificates for purpose in _KUBELET_CLIENT_PURPOSES):
        return None
    # The minion may have an earlier release of this library, which does not read kubeconfigs.
    return Hint(
        "its minion reports no client certificate of the kubelet; if"
        " /etc/kubernetes/kubelet.conf exists, update the minion's library: ",
        format_sync_command(node, saltenvs.get(node)),
    )


def _drop_duplicate_master(certificates_by_node: CertificatesByNode) -> CertificatesByNode:
    """Return the certificates by node, without reporting the Salt master's certificate twice.

    The entry for the master's kubeconfig is left out if a node reports the same certificate.
    """
    master = certificates_by_node.get(MASTER)
    if not isinstance(master, Mapping) or KUBECONFIG not in master:
        return certificates_by_node
    serial = master[KUBECONFIG].get("serial")
    if serial is None or not _has_kubeconfig_with_serial(certificates_by_node, serial):
        return certificates_by_node
    return {node: entries for node, entries in certificates_by_node.items() if node != MASTER}


def _has_kubeconfig_with_serial(certificates_by_node: CertificatesByNode, serial: str) -> bool:
    for certificates in certificates_by_node.values():
        if not isinstance(certificates, Mapping):
            continue
        for purpose in files.KUBECONFIGS:
            if purpose in certificates and certificates[purpose].get("serial") == serial:
                return True
    return False


def _find_entry_problems(
    node: str, purpose: str, entry: CertificateEntry, limits: ExpiryThresholds, renewal: Renewal
) -> Iterator[Problem]:
    label = f"certificate {purpose} of {node}"
    if "error" in entry:
        yield to_problem(f"{label}: {entry['path']}: {entry['error']}")
    elif _has_key_problem(purpose, entry):
        yield to_problem(f"{label}: {entry['path']}: its key {entry['key']}")

    seconds_left = entry.get("seconds_left")
    if seconds_left is not None and (seconds_left <= 0 or seconds_left < limits.error * DAY_S):
        yield _describe_expiry(node, purpose, entry, renewal)

    if problem := _find_port_problem(purpose, entry):
        yield problem.prepend(f"{label}: ")


def _has_key_problem(purpose: str, entry: CertificateEntry) -> bool:
    status = entry.get("key", KeyStatus.MATCHES)
    # Only one node has a CA's key. Every other key is stored next to its certificate.
    if purpose in _CA_PURPOSES and status == KeyStatus.MISSING:
        return False
    return status != KeyStatus.MATCHES


def _describe_expiry(node: str, purpose: str, entry: CertificateEntry, renewal: Renewal) -> Problem:
    label = f"certificate {purpose} of {node}"
    hint = renewal.format_hint(node, purpose, entry["path"])
    hint_suffix = Hint("; ", hint) if hint else ""
    if entry["seconds_left"] <= 0:
        message = Hint(f"{label} expired on {entry['not_after']}", hint_suffix)
        return Problem("certificate-expired", message, node)
    time_left = _format_time_left(int(entry["seconds_left"]))
    message = Hint(f"{label} expires on {entry['not_after']}, in {time_left}", hint_suffix)
    return Problem("certificate-expiring", message, node)


def _format_time_left(seconds: int) -> str:
    """Format a duration in the largest unit that gives a count of at least two."""
    for unit, unit_s in (("days", DAY_S), ("hours", 3_600), ("minutes", 60)):
        if seconds >= 2 * unit_s:
            return f"{seconds // unit_s} {unit}"
    return format_count(seconds, "second")


def _find_port_problem(purpose: str, entry: CertificateEntry) -> Problem | None:
    served = entry.get("served")
    if served is None:
        return None
    if "error" in served:
        return to_problem(
            f"port {served['port']}, which serves {purpose}, does not respond: {served['error']}"
        )
    if served["serial"] != entry["serial"]:
        return to_problem(
            f"port {served['port']} serves a different certificate than {entry['path']};"
            f" the served one expires on {served['not_after']}"
        )
    return None
