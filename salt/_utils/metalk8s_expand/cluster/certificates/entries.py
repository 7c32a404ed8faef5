"""The format in which ``metalk8s_expand_host.certificates`` reports a certificate."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, TypedDict

from metalk8s_expand.platform.enums import StrEnum
from metalk8s_expand.platform.parsing.schema import derive_schema, find_schema_error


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
    # Why the certificate could not be read.
    error: str
    subject: str
    issuer: str
    # The serial number in hexadecimal.
    serial: str
    # The start of the validity period, in ISO 8601.
    not_before: str
    # The end of the validity period, in ISO 8601.
    not_after: str
    # The time until expiry by the node's clock. Negative once the certificate has expired.
    seconds_left: float
    # A ``KeyStatus`` value. Absent if the key was not checked.
    key: str
    # Present only for certificates that a port serves.
    served: ServedCertificate


_SCHEMA = derive_schema(CertificateEntry)


def find_format_error(response: Mapping[str, object]) -> str | None:
    """Return why a minion's certificate report is malformed, or None if it is valid.

    A valid report maps certificate names to ``CertificateEntry`` values.

    A minion can return anything, and one malformed response must not abort the check of the other
    nodes.
    """
    for purpose, entry in response.items():
        if problem := _find_entry_error(purpose, entry):
            return problem
    return None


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
