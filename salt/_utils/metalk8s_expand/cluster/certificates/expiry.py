"""Judge the certificates that nodes report: which are faulty or expire, and how to renew them."""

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
    Notice,
    Text,
    join_hints,
    serialize_commands,
    to_notice,
)

DAY_S = 86_400
# The node and the purpose of the Salt master's own client certificate. No Node can have this name.
MASTER = "(this master)"
KUBECONFIG = "kubeconfig"

_AUTHORITIES = {
    *signing_policies.AUTHORITIES,
    *signing_policies.METALK8S_AUTHORITIES,
    *map(signing_policies.get_authority_purpose, signing_policies.KUBECONFIGS),
}
_KUBECONFIGS = {KUBECONFIG, *signing_policies.KUBECONFIGS}
# Nothing else is judged: the PKI directory may hold old copies, and the files of other programs.
_NODE_PURPOSES = {signing_policies.SALT_API, *signing_policies.PATHS, *_AUTHORITIES, *_KUBECONFIGS}
# MetalK8s's guide to virtual IPs copies the add-ons' certificates to all nodes, but only those on
# the bootstrap node are used and renewed.
_BOOTSTRAP_PURPOSES = {*_NODE_PURPOSES, *signing_policies.METALK8S_CERTIFICATES}
_SIGNS_OF_BOOTSTRAP = {signing_policies.SALT_API, "master-kubeconfig.conf"}


class KeyStatus(StrEnum):
    """The state of a certificate's private key. The values are documented."""

    MATCHES = "fits"
    MISMATCH = "is another's"
    MISSING = "is missing"
    UNREADABLE = "cannot be read"


class ServedCertificate(TypedDict, total=False):
    """What a port serves. After a failed handshake, it has only ``port`` and ``error``."""

    port: int
    error: str
    serial: str
    not_after: str


class CertificateEntry(TypedDict, total=False):
    """A certificate on a node. An unreadable one has only ``path`` and ``error``."""

    # Its file, or the kubeconfig that embeds it.
    path: str
    error: str
    subject: str
    issuer: str
    serial: str
    not_before: str
    not_after: str
    # By the node's clock.
    seconds_left: float
    # A value of ``KeyStatus``, if the key was checked.
    key: str
    served: ServedCertificate


# By purpose.
NodeCertificates = Mapping[str, CertificateEntry]
# A text says why the certificates of that node are unknown.
CertificatesByNode = Mapping[str, NodeCertificates | Text]


@dataclass(frozen=True)
class ExpiryThresholds:
    # A certificate with fewer days left is a problem.
    error: int = 7
    # A certificate with fewer days left causes a warning.
    warning: int = 30


@dataclass(frozen=True)
class Renewal:
    """How the cluster's deployment renews certificates."""

    # Takes a node and a certificate's path. None if the deployment is unknown.
    build_command: Callable[[str, str], Command] | None = None
    # The paths of the kubeconfigs that this command can renew.
    kubeconfigs: Collection[str] = ()
    # Where the rotation of a CA is explained, if not in our manual.
    authority_guide: str = ""
    # The node of the Salt master.
    master: str = "BOOTSTRAP"
    locate_document: Callable[[str], str] = str

    def advise(self, node: str, purpose: str, path: str) -> Text | None:
        if purpose in _AUTHORITIES:
            return f"see {self.authority_guide or self.locate_document('docs/standalone.md')}"
        if purpose in _KUBECONFIGS and path not in self.kubeconfigs:
            return f"see {self.locate_document('docs/restrict-kubeconfig.md')}"
        if self.build_command is None:
            return None
        return Hint("renew it: ", self.build_command(self.master if node == MASTER else node, path))


class Expiry(NamedTuple):
    # The purpose of the node's certificate that expires first.
    first: str
    not_after: str
    days_left: float


class ExpirySummary(NamedTuple):
    expiry: Expiry | None
    # Why some or all of the node's certificates could not be read.
    unknown: Text

    def as_dict(self) -> dict[str, Any]:
        data = self.expiry._asdict() if self.expiry else {}
        if self.unknown:
            data["unknown"] = str(self.unknown)
        if commands := serialize_commands(self.unknown):
            data["commands"] = commands
        return data


def summarize(certificates: NodeCertificates | Text) -> ExpirySummary:
    if not isinstance(certificates, Mapping):
        return ExpirySummary(None, certificates)
    judged = _select_judged(certificates)
    errors = [f"{each['path']}: {each['error']}" for each in judged.values() if "error" in each]
    times = [
        (each["seconds_left"], name) for name, each in judged.items() if "seconds_left" in each
    ]
    first = None
    if times:
        seconds_left, purpose = min(times)
        first = Expiry(purpose, judged[purpose]["not_after"], round(seconds_left / DAY_S, 2))
    return ExpirySummary(first, join_hints(errors))


def judge(
    by_node: CertificatesByNode, limits: ExpiryThresholds, renewal: Renewal = Renewal()
) -> tuple[list[Notice], list[Notice]]:
    """Return the problems and the warnings."""
    problems, warnings = [], []
    for node, certificates in by_node.items():
        if not isinstance(certificates, Mapping):
            problems.append(describe_unknown(node, certificates))
            continue
        for purpose, entry in _select_judged(certificates).items():
            problems += _find_faults(node, purpose, entry)
            if "seconds_left" not in entry:
                continue
            days_left = entry["seconds_left"] / DAY_S
            if days_left <= 0 or days_left < limits.error:
                problems.append(_describe_expiry(node, purpose, entry, renewal))
            elif days_left < limits.warning:
                warnings.append(_describe_expiry(node, purpose, entry, renewal))
    return problems, warnings


def describe_unknown(node: str, reason: Text) -> Notice:
    prefix = f"the certificates of {node} are unknown: "
    return Notice("certificates-unknown", reason, node, prefix)


def find_port_problems(purpose: str, entry: CertificateEntry) -> list[Notice]:
    """Check that the certificate's port, if it has one, serves what is on the disk."""
    served = entry.get("served")
    if served is None:
        return []
    port = f"port {served['port']}, which serves {purpose},"
    if "error" in served:
        return [to_notice(f"{port} does not respond: {served['error']}")]
    if served["serial"] != entry["serial"]:
        other = f"one that expires on {served['not_after']}"
        return [to_notice(f"{port} does not serve {entry['path']}, but {other}")]
    return []


def format_sync_command(node: str, saltenv: str | None) -> Command:
    saltenv = saltenv or "metalk8s-VERSION"
    return Command(shlex.join(["salt", node, "saltutil.sync_all", f"saltenv={saltenv}"]))


def _select_judged(certificates: NodeCertificates) -> NodeCertificates:
    is_bootstrap = not _SIGNS_OF_BOOTSTRAP.isdisjoint(certificates)
    purposes = _BOOTSTRAP_PURPOSES if is_bootstrap else _NODE_PURPOSES
    return {purpose: entry for purpose, entry in certificates.items() if purpose in purposes}


def _find_faults(node: str, purpose: str, entry: CertificateEntry) -> Iterator[Notice]:
    prefix = f"certificate {purpose} of {node}: "
    key = entry.get("key", KeyStatus.MATCHES)
    # Only one node has the key of a CA.
    is_key_elsewhere = key == KeyStatus.MISSING and purpose in _AUTHORITIES
    if "error" in entry:
        yield Notice("certificates-unknown", f"{entry['path']}: {entry['error']}", node, prefix)
    elif key != KeyStatus.MATCHES and not is_key_elsewhere:
        yield to_notice(f"{prefix}{entry['path']}: its key {key}")
    for problem in find_port_problems(purpose, entry):
        yield problem.prepend(prefix)


def _describe_expiry(node: str, purpose: str, entry: CertificateEntry, renewal: Renewal) -> Notice:
    if entry["seconds_left"] <= 0:
        code = "certificate-expired"
        when = f"expired on {entry['not_after']}"
    else:
        days = format_count(int(entry["seconds_left"] // DAY_S), "day")
        code = "certificate-expiring"
        when = f"expires on {entry['not_after']} ({days} left)"
    advice = renewal.advise(node, purpose, entry["path"])
    return Notice(code, join_hints([f"certificate {purpose} of {node} {when}", advice]), node)
