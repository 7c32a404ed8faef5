"""Turn the public material that ``remote/read_certificates.py`` reads into certificate entries.

A minion that has the library does this itself. For other minions, the master does it.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from typing import Any

from metalk8s_expand.cluster.certificates import files, x509
from metalk8s_expand.cluster.certificates.entries import (
    CertificateEntry,
    KeyStatus,
    ServedCertificate,
)
from metalk8s_expand.cluster.certificates.x509 import Certificate
from metalk8s_expand.platform.sanitize import quote_error

# A minion without the library returns its material under this key, instead of entries.
RESPONSE_KEY = "public_material"


def interpret_material(material: Mapping[str, Any]) -> dict[str, CertificateEntry]:
    """Return an entry for each certificate, keyed by its name or else by its path.

    The structure of ``material`` is not validated: if it is malformed, this can raise any error.
    """
    now = material["now"]
    entries = {
        purpose: _interpret_file(reading, now) for purpose, reading in material["files"].items()
    }
    entries.update(_interpret_kubeconfigs(material["kubeconfigs"], entries.values(), now))
    for purpose, reading in material["ports"].items():
        if "serial" in entries[purpose]:
            entries[purpose]["served"] = _interpret_port(reading)
    return entries


def interpret_client_certificate(reading: Mapping[str, Any], now: float) -> CertificateEntry:
    """Return the entry of a kubeconfig's client certificate, or raise ValueError if it is bad."""
    chain = _parse_field(reading, "client-certificate")
    return _build_entry(reading["path"], chain[0], now)


def build_unreadable_entry(path: str, reason: object) -> CertificateEntry:
    """Return the entry of a certificate or kubeconfig that cannot be read."""
    return {"path": path, "error": f"it cannot be read: {reason}"}


def _interpret_file(reading: Mapping[str, Any], now: float) -> CertificateEntry:
    path = reading["path"]
    if "missing" in reading:
        return {"path": path, "error": "it is missing"}
    if "error" in reading:
        return build_unreadable_entry(path, reading["error"])
    try:
        # If the file has no certificate, the parser supplies the error message.
        certificate = _parse_lines(next(iter(reading["certificates"]), []))
    except ValueError as error:
        return build_unreadable_entry(path, error)
    entry = _build_entry(path, certificate, now)
    entry["key"] = _check_key(reading["key"], certificate).value
    return entry


def _check_key(reading: Mapping[str, Any], certificate: Certificate) -> KeyStatus:
    if "missing" in reading:
        return KeyStatus.MISSING
    if "error" in reading:
        return KeyStatus.UNREADABLE
    try:
        # OpenSSL may encode the same key differently, for example as a compressed point.
        public_key = x509.normalize_public_key("\n".join(reading["public_key"]))
    except ValueError:
        return KeyStatus.UNREADABLE
    return KeyStatus.MATCHES if public_key == certificate.public_key else KeyStatus.MISMATCH


def _interpret_kubeconfigs(
    readings: Mapping[str, Any], reported: Collection[CertificateEntry], now: float
) -> dict[str, CertificateEntry]:
    """Return the certificates in a host's kubeconfigs, except those already ``reported``."""
    reported_paths = {entry["path"] for entry in reported}
    reported_ids = {(entry["issuer"], entry["serial"]) for entry in reported if "serial" in entry}
    entries = {}
    for kubeconfig_purpose, reading in readings.items():
        for purpose, entry in _interpret_kubeconfig(kubeconfig_purpose, reading, now).items():
            # On a node deployed without MetalK8s, kubeconfigs refer to files in the PKI directory.
            if entry["path"] in reported_paths:
                continue
            # MetalK8s's kubeconfigs embed a copy of the CA certificate.
            if "key" not in entry and (entry.get("issuer"), entry.get("serial")) in reported_ids:
                continue
            entries[purpose] = entry
    return entries


def _interpret_kubeconfig(
    purpose: str, reading: Mapping[str, Any], now: float
) -> dict[str, CertificateEntry]:
    """Return the client and CA certificates of a kubeconfig, or nothing if it does not exist.

    ``purpose`` is the name under which the client certificate is reported, such as ``admin.conf``.
    The CA certificate is then reported as ``admin.conf:ca``.
    """
    if "missing" in reading:
        return {}
    if "error" in reading:
        return {purpose: build_unreadable_entry(reading["path"], reading["error"])}
    client, authority = reading["client-certificate"], reading["certificate-authority"]
    try:
        chain = _parse_field(client, "client-certificate") if client else []
        bundle = _parse_field(authority, "certificate-authority") if authority else []
    except ValueError as error:
        return {purpose: build_unreadable_entry(reading["path"], error)}

    entries = {}
    if chain:
        entries[purpose] = _build_entry(client["path"], chain[0], now)
        entries[purpose]["key"] = _check_key(reading["key"], chain[0]).value
    if bundle:
        # During a CA rotation, both the old and the new CA are listed.
        newest = max(bundle, key=lambda certificate: certificate.not_after)
        entries[files.get_authority_purpose(purpose)] = _build_entry(authority["path"], newest, now)
    return entries


def _parse_field(reading: Mapping[str, Any], name: str) -> list[Certificate]:
    """Return the certificates in a kubeconfig's field. Raise ValueError unless it has some."""
    if "error" in reading:
        raise ValueError(reading["error"])
    try:
        certificates = [_parse_lines(lines) for lines in reading["certificates"]]
    except ValueError:
        certificates = []
    if not certificates:
        raise ValueError(f"{name} is not a certificate")
    return certificates


def _interpret_port(reading: Mapping[str, Any]) -> ServedCertificate:
    port = reading["port"]
    if "error" in reading:
        return {"port": port, "error": quote_error(reading["error"])}
    try:
        certificate = _parse_lines(reading["certificate"])
    except ValueError as error:
        return {"port": port, "error": str(error)}
    return {
        "port": port,
        "serial": certificate.serial,
        "not_after": x509.format_utc(certificate.not_after),
    }


def _parse_lines(lines: Sequence[str]) -> Certificate:
    return x509.parse_certificate("\n".join(lines).encode())


def _build_entry(path: str, certificate: Certificate, now: float) -> CertificateEntry:
    return {
        "path": path,
        "subject": certificate.subject,
        "issuer": certificate.issuer,
        "serial": certificate.serial,
        "not_before": x509.format_utc(certificate.not_before),
        "not_after": x509.format_utc(certificate.not_after),
        "seconds_left": round(certificate.not_after - now),
    }
