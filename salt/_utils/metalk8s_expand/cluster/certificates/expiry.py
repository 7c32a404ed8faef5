"""Evaluate the certificates that nodes report: which expire soon, and how to renew them."""

from __future__ import annotations

import shlex
from collections.abc import Callable, Collection, Iterator, Mapping
from dataclasses import dataclass
from typing import Any, NamedTuple, TypedDict

from metalk8s_expand.cluster.certificates import signing_policies
from metalk8s_expand.platform.console.formatting import format_count
from metalk8s_expand.platform.enums import StrEnum
from metalk8s_expand.platform.messages import (
    Command,
    Hint,
    Problem,
    Text,
    join_hints,
    serialize_commands,
    to_problem,
)
from metalk8s_expand.platform.parsing import scalars
from metalk8s_expand.platform.parsing.reader import Reader
from metalk8s_expand.platform.parsing.schema import derive_schema, find_schema_error

# The saltenv of each node whose version is known.
SaltenvsByNode = Mapping[str, str]

# The Salt master's kubeconfig is reported under this node name and purpose, unless a node reports
# the same certificate. The name is not a valid node name, so it cannot collide with one.
MASTER = "(this master)"
KUBECONFIG = "kubeconfig"

_CA_PURPOSES = {
    *signing_policies.AUTHORITIES,
    *signing_policies.METALK8S_AUTHORITIES,
    *map(signing_policies.get_authority_purpose, signing_policies.KUBECONFIGS),
}
_KUBECONFIG_PURPOSES = {KUBECONFIG, *signing_policies.KUBECONFIGS}
# Only these are evaluated. The PKI directory may also contain old copies, and certificates that
# belong to other programs.
_KNOWN_PURPOSES = {
    signing_policies.SALT_API,
    *signing_policies.PATHS,
    *signing_policies.METALK8S_CERTIFICATES,
    *_CA_PURPOSES,
    *_KUBECONFIG_PURPOSES,
}
# MetalK8s uses and renews the certificates of its add-ons only on the bootstrap node. Its guide to
# virtual IPs leaves copies on all nodes.
_NODE_PURPOSES = _KNOWN_PURPOSES.difference(signing_policies.METALK8S_CERTIFICATES)
_SALT_MASTER_PURPOSES = (signing_policies.SALT_API, "master-kubeconfig.conf")
# Every deployed node has one of these: the first without MetalK8s, the second with it.
_KUBELET_CLIENT_PURPOSES = ("kubelet-client", signing_policies.KUBELET_KUBECONFIG)

DAY_S = 86_400
MAX_THRESHOLD_DAYS = 3_650


class KeyStatus(StrEnum):
    """Whether a certificate's private key exists, is readable and matches the certificate.

    The values appear in command output, so they are part of the public interface.
    """

    MATCHES = "fits"
    MISMATCH = "is another's"
    MISSING = "is missing"
    UNREADABLE = "cannot be read"


class ServedCertificate(TypedDict, total=False):
    """The result of a TLS handshake with the port that should serve a certificate."""

    port: int
    # Why the handshake failed. If set, ``serial`` and ``not_after`` are absent.
    error: str
    serial: str
    not_after: str


class CertificateEntry(TypedDict, total=False):
    """A certificate on a node. An unreadable one has only ``path`` and ``error``."""

    # The certificate file, or the kubeconfig that embeds the certificate.
    path: str
    error: str
    subject: str
    issuer: str
    # The serial number in hexadecimal.
    serial: str
    # The validity period, in ISO 8601.
    not_before: str
    not_after: str
    # The time until expiry by the node's clock. Negative once the certificate has expired.
    seconds_left: float
    # A ``KeyStatus`` value. Absent if the key was not checked.
    key: str
    # Present only for certificates that a port serves.
    served: ServedCertificate


_SCHEMA = derive_schema(CertificateEntry)


def find_format_error(response: Mapping[str, object]) -> str | None:
    """Return why a minion's entries are malformed, if they are. It can return anything."""
    problems = (_find_entry_error(purpose, entry) for purpose, entry in response.items())
    return next(filter(None, problems), None)


def _find_entry_error(purpose: str, entry: Any) -> str | None:
    if problem := find_schema_error(entry, _SCHEMA, purpose):
        return problem
    if entry is None or None in entry.values():
        return f"{purpose} has no value"

    # Consumers treat any entry with ``seconds_left`` as complete, even if it also has an error.
    is_unreadable = "error" in entry and "seconds_left" not in entry
    required_keys = ["path"] if is_unreadable else ["path", "not_after", "seconds_left"]
    for key in required_keys:
        if key not in entry:
            return f"{purpose} has no {key}"

    if "served" in entry:
        served = entry["served"]
        required_keys = ["port", "error"] if "error" in served else ["port", "serial", "not_after"]
        if "serial" not in entry or any(served.get(key) is None for key in required_keys):
            return f"{purpose}:served is not complete"
    return None


# The certificates of one node, by purpose.
NodeCertificates = Mapping[str, CertificateEntry]
# The certificates of each node. A text is the reason why they could not be retrieved.
CertificatesByNode = Mapping[str, NodeCertificates | Text]


class Expiry(NamedTuple):
    purpose: str
    not_after: str
    days_left: float


class ExpirySummary(NamedTuple):
    """What ``status`` and ``health`` say about the certificates of a node."""

    # The one that expires first, unless none could be read.
    first: Expiry | None
    # Why some or all could not be read.
    unknown: Text

    def as_dict(self) -> dict[str, Any]:
        data: dict[str, Any] = {}
        if self.first:
            data["first"], data["not_after"], data["days_left"] = self.first
        if self.unknown:
            data["unknown"] = str(self.unknown)
        if commands := serialize_commands(self.unknown):
            data["commands"] = commands
        return data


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
    # A certificate with fewer days left is a problem.
    error: int = 7
    # A certificate with fewer days left causes a warning.
    warning: int = 30


def parse_expiry_thresholds(reader: Reader) -> ExpiryThresholds:
    defaults = ExpiryThresholds()
    parse_days = scalars.integer(0, MAX_THRESHOLD_DAYS)
    error_days = reader.take("error_days", parse_days, defaults.error)
    warning_days = reader.take("warning_days", parse_days, defaults.warning)
    if warning_days < error_days:
        hint = f"write at least {error_days}, the value of error_days"
        path = reader.get_path("warning_days")
        reader.add_problem(path, warning_days, "is smaller than error_days", hint)
    reader.finish()
    return ExpiryThresholds(error_days, warning_days)


def summarize(by_node: CertificatesByNode, saltenvs: SaltenvsByNode) -> dict[str, ExpirySummary]:
    return {node: _summarize_node(node, each, saltenvs) for node, each in by_node.items()}


def _summarize_node(
    node: str, certificates: NodeCertificates | Text, saltenvs: SaltenvsByNode
) -> ExpirySummary:
    if not isinstance(certificates, Mapping):
        return ExpirySummary(None, certificates)
    known = _select_known(certificates)
    readable = [purpose for purpose, entry in known.items() if "seconds_left" in entry]
    if not readable:
        return ExpirySummary(None, "it has no readable certificate")
    seconds_left, purpose = min((known[each]["seconds_left"], each) for each in readable)
    first = Expiry(purpose, known[purpose]["not_after"], round(seconds_left / DAY_S, 2))
    errors = [f"{entry['path']}: {entry['error']}" for entry in known.values() if "error" in entry]
    missing = _describe_missing_kubelet(node, certificates, saltenvs)
    return ExpirySummary(first, join_hints([*errors, missing]))


def format_sync_command(node: str, saltenv: str | None) -> Command:
    saltenv = saltenv or "metalk8s-VERSION"
    return Command(shlex.join(["salt", node, "saltutil.sync_all", f"saltenv={saltenv}"]))


def find_problems(
    certificates_by_node: CertificatesByNode, limits: ExpiryThresholds, renewal: Renewal = Renewal()
) -> list[Problem]:
    """Return a message for each certificate problem that is an error rather than a warning."""
    problems = []
    for node, certificates in _drop_duplicate_master(certificates_by_node).items():
        if not isinstance(certificates, Mapping):
            prefix = f"the certificates of {node} are unknown: "
            problems.append(Problem("certificates-unknown", certificates, node, prefix))
            continue
        for purpose, entry in _select_known(certificates).items():
            problems.extend(_find_entry_problems(node, purpose, entry, limits, renewal))
    return problems


def find_warnings(
    certificates_by_node: CertificatesByNode, limits: ExpiryThresholds, renewal: Renewal = Renewal()
) -> list[Problem]:
    """Return a warning for each certificate that expires soon, but is not an error yet."""
    return [
        _describe_expiry(node, purpose, entry, renewal)
        for node, certificates in _select_responses(_drop_duplicate_master(certificates_by_node))
        for purpose, entry in _select_known(certificates).items()
        if "seconds_left" in entry
        and limits.error * DAY_S <= entry["seconds_left"] < limits.warning * DAY_S
    ]


def find_missing_certificates(
    certificates_by_node: CertificatesByNode, saltenvs: SaltenvsByNode
) -> list[Problem]:
    return [
        Problem("certificates-unknown", reason, node, f"some certificates of {node} are unknown: ")
        for node, certificates in _select_responses(certificates_by_node)
        if (reason := _describe_missing_kubelet(node, certificates, saltenvs))
    ]


def find_stale_ports(certificates: NodeCertificates) -> list[Problem]:
    """Return a message for each port that does not serve the certificate that is on disk."""
    problems = (_find_port_problem(purpose, entry) for purpose, entry in certificates.items())
    return [problem for problem in problems if problem]


def _select_responses(by_node: CertificatesByNode) -> list[tuple[str, NodeCertificates]]:
    return [(node, entries) for node, entries in by_node.items() if isinstance(entries, Mapping)]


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
    """Leave out the master's kubeconfig if a node reports the same certificate."""
    master = certificates_by_node.get(MASTER)
    serial = master.get(KUBECONFIG, {}).get("serial") if isinstance(master, Mapping) else None
    is_reported = serial is not None and any(
        certificates.get(purpose, {}).get("serial") == serial
        for _, certificates in _select_responses(certificates_by_node)
        for purpose in signing_policies.KUBECONFIGS
    )
    if not is_reported:
        return certificates_by_node
    return {node: entries for node, entries in certificates_by_node.items() if node != MASTER}


def _find_entry_problems(
    node: str, purpose: str, entry: CertificateEntry, limits: ExpiryThresholds, renewal: Renewal
) -> Iterator[Problem]:
    label = f"certificate {purpose} of {node}"
    if "error" in entry:
        message = f"{entry['path']}: {entry['error']}"
        yield Problem("certificates-unknown", message, node, f"{label}: ")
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
