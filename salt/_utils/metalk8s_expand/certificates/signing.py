"""Have all certificates of this host signed by one request to the CA's minion.

A request through the master costs seconds of processor time on three hosts, so a node asks once for
all of its certificates, and not at all while they are as wanted.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

from metalk8s_expand.certificates import signing_policies, x509
from metalk8s_expand.certificates.x509 import Certificate
from metalk8s_expand.clients.files import replace_file
from metalk8s_expand.errors import DeployError, UnreachableError
from metalk8s_expand.sanitize import sanitize

SIGN = "metalk8s_expand_ca.sign"
LOG = "/var/log/salt/minion on the CA's node; /var/log/salt/master"
DAY_S = 86_400

# Takes the public key of each purpose as PEM; returns the certificate of each purpose as PEM.
Sign = Callable[[Mapping[str, str]], Mapping[str, str]]


def find_due_certificates(
    paths: Mapping[str, str],
    contents: Mapping[str, Mapping[str, Any]],
    now: float,
    days_remaining: float,
    directory: str = signing_policies.PKI,
) -> dict[str, str]:
    """Return why each certificate must be signed, by purpose, without those that are as wanted.

    ``paths`` are without suffixes. ``directory`` holds the certificates of the CAs.
    """
    authorities = {str(contents[purpose]["authority"]) for purpose in paths}
    keys = {name: _authority_key(Path(directory) / f"{name}.crt") for name in authorities}
    reasons = {}
    for purpose, path in paths.items():
        wanted, present = contents[purpose], _present(path)
        authority = keys[str(wanted["authority"])]
        reason = (
            present
            if isinstance(present, str)
            else reason_to_sign(present, wanted, authority, now, days_remaining)
        )
        if reason:
            reasons[purpose] = reason
    return reasons


def reason_to_sign(
    present: Certificate,
    wanted: Mapping[str, Any],
    authority_key: str,
    now: float,
    days_remaining: float,
) -> str:
    """Return why a certificate must be signed, or an empty text if it is as wanted.

    ``wanted`` is one value of ``signing_policies.contents``. ``authority_key`` is the key
    identifier of the CA that the node trusts, empty if it is not known.
    """
    if present.not_after - now < days_remaining * DAY_S:
        return f"less than {days_remaining:g} days are left"
    if _attributes(present.subject) != _attributes(str(wanted["subject"])):
        return f"its subject is {present.subject}, not {wanted['subject']}"
    if set(present.names) != set(wanted["names"]):
        return f"its names are {_listed(present.names)}, not {_listed(wanted['names'])}"
    if authority_key and present.authority_key and present.authority_key != authority_key:
        return "another CA signed it"
    return ""


def _attributes(subject: str) -> list[str]:
    """Return the attributes without their order, which differs between OpenSSL and RFC 4514."""
    return sorted(subject.split(","))


def _listed(names: Any) -> str:
    return ", ".join(sorted(names)) or "none"


def renew(paths: Mapping[str, str], purposes: Mapping[str, str], sign: Sign) -> dict[str, str]:
    """Have the certificates of these purposes signed, write them, and return the purposes.

    A key that cannot be read is made anew; keys never leave this host. Nothing is written if the CA
    refuses one of them. Raises DeployError when a certificate does not fit.
    """
    keys = {purpose: _key(Path(f"{paths[purpose]}.key")) for purpose in purposes}
    public_keys = {name: x509.derive_public_key(key) for name, key in keys.items()}
    signed = sign(public_keys)
    for purpose in purposes:
        try:
            signed_key = x509.parse_certificate(signed[purpose].encode()).public_key
            fits = signed_key == public_keys[purpose]
        except (KeyError, ValueError):
            fits = False
        if not fits:
            raise DeployError(
                f"the CA's answer has no certificate for the key of {purpose}", log=LOG
            )
    for purpose in purposes:
        _write(Path(f"{paths[purpose]}.key"), keys[purpose], 0o600)
        _write(Path(f"{paths[purpose]}.crt"), signed[purpose], 0o644)
    return dict(purposes)


def extract_signed_certificates(ca_server: str, answers: Any) -> Mapping[str, str]:
    """Return the certificates in the answers to a request through the master.

    Raises UnreachableError without an answer, DeployError with what the CA refuses.
    """
    if not answers:
        raise UnreachableError(
            f"the CA's minion {ca_server} has not answered the request for certificates",
            hint=(
                "check that salt-minion runs there, and that the master's option peer permits"
                f" minions to call {SIGN}"
            ),
            log=LOG,
        )
    answer = answers.get(ca_server)
    if not isinstance(answer, Mapping) or "signed" not in answer:
        raise DeployError(
            f"the CA's minion {ca_server} answers: {sanitize(answer)}",
            hint=(
                "if it does not know the function, bring it this version's modules: salt"
                f" {ca_server} saltutil.sync_all, with the saltenv of the cluster's version"
            ),
            log=LOG,
        )
    refused = answer.get("refused") or {}
    if refused:
        raise DeployError(
            f"the CA's minion {ca_server} refuses certificates",
            problems=[f"{purpose}: {reason}" for purpose, reason in sorted(refused.items())],
            hint="check the node's name, roles and address in the declaration",
            log=LOG,
        )
    return dict(answer["signed"])


def sign_all(
    requester: str, public_keys: object, sign_one: Callable[[str, str], Any]
) -> dict[str, dict[str, str]]:
    """Sign certificates for one minion; return ``signed`` (PEM) and ``refused`` by purpose.

    ``sign_one`` gets the policy's name and the public key, and returns ``data`` (DER) and
    ``errors`` as ``x509.sign_remote_certificate`` does. The name of the policy contains the
    requester's, so a minion cannot name the policy of another node. A key must be PEM: nothing else
    reaches the signer.
    """
    signed: dict[str, str] = {}
    refused: dict[str, str] = {}
    if not isinstance(public_keys, Mapping):
        return {"signed": {}, "refused": {"request": "it has no public keys by purpose"}}
    for name, value in public_keys.items():
        purpose = sanitize(name, 80)
        try:
            public_key = x509.normalize_public_key(value)
        except ValueError as error:
            refused[purpose] = str(error)
            continue
        answer = sign_one(signing_policies.format_policy_name(requester, purpose), public_key)
        if answer["errors"] or not answer["data"]:
            refused[purpose] = "; ".join(answer["errors"]) or "no certificate was made"
        else:
            signed[purpose] = x509.convert_der_to_pem(answer["data"])
    return {"signed": signed, "refused": refused}


def _present(path: str) -> Certificate | str:
    """Return the certificate of a path, or why it or its key cannot be used."""
    try:
        certificate = x509.read_certificate(f"{path}.crt")
    except FileNotFoundError:
        return "it does not exist"
    except (OSError, ValueError) as error:
        return f"it cannot be read: {error}"
    try:
        fits = x509.key_matches(f"{path}.key", certificate)
    except FileNotFoundError:
        return "its key does not exist"
    except (OSError, ValueError, TypeError) as error:
        return f"its key cannot be read: {error}"
    return certificate if fits else "its key is another one"


def _authority_key(path: Path) -> str:
    try:
        return x509.read_certificate(path).subject_key
    except (OSError, ValueError):
        return ""


def _key(path: Path) -> str:
    """Return the private key of a file, or a new one if the file has no usable key."""
    try:
        text = path.read_text(encoding="ascii")
        x509.derive_public_key(text)
    except (OSError, ValueError, TypeError):
        return x509.generate_key()
    return text


def _write(path: Path, text: str, mode: int) -> None:
    if path.is_file() and path.read_bytes() == text.encode("ascii"):
        path.chmod(mode)
    else:
        replace_file(path, text, mode)
