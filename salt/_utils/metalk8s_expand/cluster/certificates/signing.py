"""Renew the certificates of this host with a single request to the CA minion.

A request through the Salt master costs seconds of CPU time on three hosts. A node therefore
requests all of its certificates at once, and sends no request while they are up to date.

The CA minion is the minion that holds the CA keys.
"""

from __future__ import annotations

import logging
import ssl
from collections.abc import Callable, Iterable, Mapping
from pathlib import Path
from typing import TypedDict

from metalk8s_expand.cluster.certificates import signing_policies, x509
from metalk8s_expand.cluster.certificates.expiry import DAY_S, format_sync_command
from metalk8s_expand.cluster.certificates.signing_policies import CertificateContents
from metalk8s_expand.cluster.certificates.x509 import Certificate
from metalk8s_expand.platform.errors import DeployError, UnreachableError
from metalk8s_expand.platform.files import replace_file
from metalk8s_expand.platform.messages import Hint, to_notice
from metalk8s_expand.platform.sanitize import sanitize

log = logging.getLogger(__name__)

SIGN_FUNCTION = "metalk8s_expand_ca.sign"
MAX_PURPOSE_LENGTH = 80
_LOG_LOCATION = "/var/log/salt/minion on the CA's node; /var/log/salt/master"

# Takes public keys and returns certificates, both in PEM format and by purpose.
Signer = Callable[[Mapping[str, str]], Mapping[str, str]]


class SigningResponse(TypedDict):
    """The CA minion's reply to a signing request: the result of ``metalk8s_expand_ca.sign``."""

    # The certificates in PEM format, by purpose.
    signed: dict[str, str]
    # The reason for each rejected request, by purpose.
    refused: dict[str, str]


class X509Result(TypedDict):
    """The result of Salt's ``x509.sign_remote_certificate``."""

    # The certificate in DER format.
    data: bytes | None
    errors: list[str]


def find_due_certificates(
    paths: Mapping[str, str],
    contents: Mapping[str, CertificateContents],
    now: float,
    days_remaining: float,
    directory: str = signing_policies.PKI,
) -> dict[str, str]:
    """Return the reason, by purpose, for each certificate that must be issued or renewed.

    ``paths`` have no file extension. ``directory`` contains the CA certificates.
    """
    authorities = {contents[purpose]["authority"] for purpose in paths}
    key_ids = {name: _read_key_id(Path(directory) / f"{name}.crt") for name in authorities}
    reasons = {}
    for purpose, path in paths.items():
        current = _load_certificate(path)
        desired = contents[purpose]
        key_id = key_ids[desired["authority"]]
        if isinstance(current, str):
            reasons[purpose] = current
        elif reason := find_reason_to_sign(current, desired, key_id, now, days_remaining):
            reasons[purpose] = reason
    return reasons


def find_reason_to_sign(
    current: Certificate,
    desired: CertificateContents,
    authority_key_id: str,
    now: float,
    days_remaining: float,
) -> str | None:
    """Return why a certificate must be replaced, or None if it is up to date.

    ``authority_key_id`` identifies the key of the CA that the node trusts. It is empty if unknown.
    """
    if current.not_after - now < days_remaining * DAY_S:
        return f"less than {days_remaining:g} days are left"
    # OpenSSL and RFC 4514 write the attributes in different orders.
    if sorted(current.subject.split(",")) != sorted(desired["subject"].split(",")):
        return f"its subject is {current.subject}, not {desired['subject']}"
    if set(current.names) != set(desired["names"]):
        return f"its names are {_join_names(current.names)}, not {_join_names(desired['names'])}"
    if authority_key_id and current.authority_key and current.authority_key != authority_key_id:
        return "another CA signed it"
    return None


def renew(paths: Mapping[str, str], reasons: Mapping[str, str], sign: Signer) -> dict[str, str]:
    """Have the CA sign the certificates in ``reasons``, write them, and return the ``changes``.

    A missing or unreadable private key is replaced with a new one. Private keys never leave this
    host. Nothing is written unless the CA signs every certificate.
    """
    log.debug("Requesting certificates: %s", ", ".join(reasons))
    private_keys = {each: _load_or_generate_key(Path(f"{paths[each]}.key")) for each in reasons}
    public_keys = {purpose: x509.derive_public_key(key) for purpose, key in private_keys.items()}

    certificates = sign(public_keys)
    for purpose in reasons:
        if not _is_certificate_for_key(certificates.get(purpose, ""), public_keys[purpose]):
            raise DeployError(
                f"the CA did not return a certificate for the key of {purpose}",
                code="ca-invalid-response",
                log=_LOG_LOCATION,
            )

    for purpose in reasons:
        _write_if_changed(Path(f"{paths[purpose]}.key"), private_keys[purpose], 0o600)
        _write_if_changed(Path(f"{paths[purpose]}.crt"), certificates[purpose], 0o644)
    return dict(reasons)


def extract_signed_certificates(
    ca_server: str, responses: Mapping[str, object] | None, saltenv: str | None = None
) -> Mapping[str, str]:
    """Return the certificates from the result of ``publish.publish``, which is keyed by minion ID.

    ``saltenv`` is the one that has the CA's modules, if known.
    """
    if not responses:
        raise UnreachableError(
            f"the CA minion {ca_server} did not respond to the request for certificates",
            code="ca-minion-unreachable",
            hint=(
                "check that salt-minion runs there, and that the master's peer option allows"
                f" minions to call {SIGN_FUNCTION}"
            ),
            log=_LOG_LOCATION,
        )
    response = responses.get(ca_server)
    if not isinstance(response, Mapping) or "signed" not in response:
        hint = None
        # Salt reports a missing function only in these words.
        if isinstance(response, str) and "is not available" in response:
            command = format_sync_command(ca_server, saltenv)
            hint = Hint("update the modules of the CA minion; on the Salt master, run: ", command)
        raise DeployError(
            f"the CA minion {ca_server} returned an unexpected response: {sanitize(response)}",
            code="ca-invalid-response",
            hint=hint,
            log=_LOG_LOCATION,
        )
    if rejections := response.get("refused"):
        raise DeployError(
            f"the CA minion {ca_server} rejected the request for certificates",
            code="certificate-rejected",
            problems=[
                to_notice(f"{purpose}: {reason}") for purpose, reason in sorted(rejections.items())
            ],
            hint="check the node's name, roles and address in the declaration",
            log=_LOG_LOCATION,
        )
    return dict(response["signed"])


def sign_all(
    requester: str, public_keys: object, sign_one: Callable[[str, str], X509Result]
) -> SigningResponse:
    """Sign the certificates that a minion requested. This runs on the CA minion.

    ``sign_one`` receives the name of a signing policy and a public key. The policy name is built
    from the requester's ID, so a minion cannot use another node's policy. ``public_keys`` is
    untrusted input that should map certificate names to keys. Only valid PEM public keys are passed
    to ``sign_one``.
    """
    if not isinstance(public_keys, Mapping):
        return {"signed": {}, "refused": {"request": "it is not a mapping of purposes to keys"}}
    signed: dict[str, str] = {}
    rejected: dict[str, str] = {}
    for untrusted_purpose, untrusted_key in public_keys.items():
        purpose = sanitize(untrusted_purpose, MAX_PURPOSE_LENGTH)
        try:
            public_key = x509.normalize_public_key(untrusted_key)
        except ValueError as error:
            rejected[purpose] = str(error)
            continue
        result = sign_one(signing_policies.format_policy_name(requester, purpose), public_key)
        if result["errors"] or not result["data"]:
            rejected[purpose] = "; ".join(result["errors"]) or "no certificate was issued"
        else:
            signed[purpose] = ssl.DER_cert_to_PEM_cert(result["data"])
    log.debug("Signed %d and rejected %d certificates of %r", len(signed), len(rejected), requester)
    return {"signed": signed, "refused": rejected}


def _join_names(names: Iterable[str]) -> str:
    return ", ".join(sorted(names)) or "none"


def _is_certificate_for_key(certificate_pem: str, public_key: str) -> bool:
    try:
        return x509.parse_certificate(certificate_pem.encode()).public_key == public_key
    except ValueError:
        return False


def _load_certificate(path: str) -> Certificate | str:
    """Return the certificate ``PATH.crt``, or why it or its key ``PATH.key`` is unusable."""
    try:
        certificate = x509.read_certificate(f"{path}.crt")
    except FileNotFoundError:
        return "it does not exist"
    except (OSError, ValueError) as error:
        return f"it cannot be read: {error}"
    try:
        has_matching_key = x509.key_matches(f"{path}.key", certificate)
    except FileNotFoundError:
        return "its key does not exist"
    except (OSError, ValueError, TypeError) as error:
        return f"its key cannot be read: {error}"
    return certificate if has_matching_key else "its key does not match"


def _read_key_id(path: Path) -> str:
    """Return a certificate's subject key identifier, or an empty string if it is unknown."""
    try:
        return x509.read_certificate(path).subject_key
    except (OSError, ValueError):
        return ""


def _load_or_generate_key(path: Path) -> str:
    try:
        private_key = path.read_text(encoding="ascii")
        x509.derive_public_key(private_key)
    except (OSError, ValueError, TypeError):
        return x509.generate_key()
    return private_key


def _write_if_changed(path: Path, text: str, mode: int) -> None:
    if path.is_file() and path.read_bytes() == text.encode("ascii"):
        path.chmod(mode)
    else:
        replace_file(path, text, mode)
