"""Certificates in files of this host and on its TLS ports. Only this file uses ``cryptography``.

Of a private key it returns only whether the key fits.
"""

from __future__ import annotations

import datetime
import socket
import ssl
from dataclasses import dataclass
from pathlib import Path
from typing import Any

HANDSHAKE_TIMEOUT_S = 3.0
# Characters of a public key. One of RSA with 16384 bits has some 2,900.
LONGEST_KEY = 8_000


@dataclass(frozen=True)
class Certificate:
    """One certificate; times in seconds since the epoch, the public key as PEM."""

    subject: str
    issuer: str
    serial: str
    not_before: float
    not_after: float
    public_key: str
    # Sorted, in the notation of OpenSSL: DNS:localhost, IP:127.0.0.1.
    names: tuple[str, ...] = ()
    # The identifier of the CA's key as hexadecimal digits, empty if the certificate has none.
    authority_key: str = ""
    subject_key: str = ""


def read_certificate(path: str | Path) -> Certificate:
    """Return the first certificate of a PEM file.

    Raises OSError, or ValueError when there is none.
    """
    return parse_certificate(Path(path).read_bytes())


def parse_certificate(text: bytes) -> Certificate:
    """Return the first certificate of a PEM text. Raises ValueError when there is none."""
    from cryptography import x509

    return _certificate(x509.load_pem_x509_certificate(text))


def convert_der_to_pem(data: bytes) -> str:
    """Return a certificate in DER as PEM."""
    return ssl.DER_cert_to_PEM_cert(data)


def generate_key() -> str:
    """Return a new private key (EC, P-256) as PEM in PKCS#8, without a passphrase."""
    from cryptography.hazmat.primitives.asymmetric import ec
    from cryptography.hazmat.primitives.serialization import (
        Encoding,
        NoEncryption,
        PrivateFormat,
    )

    key = ec.generate_private_key(ec.SECP256R1())
    return key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()).decode()


def derive_public_key(private_key: str) -> str:
    """Return the public key of a private key, both as PEM. Raises ValueError or TypeError."""
    from cryptography.hazmat.primitives.serialization import load_pem_private_key

    return _pem(load_pem_private_key(private_key.encode(), password=None).public_key())


def normalize_public_key(value: object) -> str:
    """Return a public key that another host has sent, as PEM and nothing else. Raises ValueError.

    Salt takes a text that is no PEM as the path of a file, and reads it as root.
    """
    if not isinstance(value, str) or len(value) > LONGEST_KEY:
        raise ValueError("it is not a public key as PEM")
    from cryptography.exceptions import UnsupportedAlgorithm
    from cryptography.hazmat.primitives.serialization import load_pem_public_key

    try:
        return _pem(load_pem_public_key(value.encode()))
    except (ValueError, UnsupportedAlgorithm):
        raise ValueError("it is not a public key as PEM") from None


def key_matches(path: str | Path, certificate: Certificate) -> bool:
    """Return whether the private key in a PEM file fits the certificate.

    Raises OSError, ValueError or TypeError.
    """
    return derive_public_key(Path(path).read_text(encoding="utf-8")) == certificate.public_key


def fetch_served_certificate(
    address: str,
    port: int,
    client: tuple[Path, Path] | None = None,
    timeout: float = HANDSHAKE_TIMEOUT_S,
) -> Certificate:
    """Return the certificate that a TLS port serves to a client that connects by address.

    API servers connect to kubelets by address. ``client`` is the certificate and key to present:
    etcd logs clients without them. Nothing is verified. Raises OSError.
    """
    from cryptography import x509

    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    if client is not None and all(path.is_file() for path in client):
        context.load_cert_chain(*client)
    with (
        socket.create_connection((address, port), timeout) as plain,
        context.wrap_socket(plain) as secured,
    ):
        return _certificate(
            x509.load_der_x509_certificate(secured.getpeercert(binary_form=True) or b"")
        )


def format_utc(moment: float) -> str:
    """Return a time in ISO 8601 for people and programs: 2026-11-23T01:24:53Z."""
    return datetime.datetime.fromtimestamp(moment, tz=datetime.timezone.utc).strftime(
        "%Y-%m-%dT%H:%M:%SZ"
    )


def _certificate(parsed: Any) -> Certificate:
    from cryptography import x509

    def extension(kind: Any) -> Any:
        try:
            return parsed.extensions.get_extension_for_class(kind).value
        except x509.ExtensionNotFound:
            return None

    def moment(name: str) -> float:
        # ``cryptography`` before 42 returns UTC without a zone.
        found = getattr(parsed, f"{name}_utc", None)
        return float(
            (found or getattr(parsed, name).replace(tzinfo=datetime.timezone.utc)).timestamp()
        )

    names: list[str] = []
    if alternatives := extension(x509.SubjectAlternativeName):
        names += [f"DNS:{name}" for name in alternatives.get_values_for_type(x509.DNSName)]
        names += [f"IP:{address}" for address in alternatives.get_values_for_type(x509.IPAddress)]
    authority = extension(x509.AuthorityKeyIdentifier)
    subject = extension(x509.SubjectKeyIdentifier)
    return Certificate(
        subject=parsed.subject.rfc4514_string(),
        issuer=parsed.issuer.rfc4514_string(),
        serial=f"{parsed.serial_number:x}",
        not_before=moment("not_valid_before"),
        not_after=moment("not_valid_after"),
        public_key=_pem(parsed.public_key()),
        names=tuple(sorted(names)),
        authority_key=(authority.key_identifier or b"").hex() if authority else "",
        subject_key=subject.digest.hex() if subject else "",
    )


def _pem(public_key: Any) -> str:
    from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

    return str(public_key.public_bytes(Encoding.PEM, PublicFormat.SubjectPublicKeyInfo).decode())
