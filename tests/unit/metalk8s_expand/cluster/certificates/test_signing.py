"""Test the certificates of a host with real files, and a CA that signs as Salt's x509 module does."""

from __future__ import annotations

import stat
from collections.abc import Callable, Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import ed25519

from metalk8s_expand.cluster.certificates import signing, signing_policies
from metalk8s_expand.cluster.certificates.expiry import DAY_S
from metalk8s_expand.cluster.certificates.signing import find_reason_to_sign
from metalk8s_expand.cluster.certificates.signing_policies import Subject, build_expected_contents
from metalk8s_expand.cluster.certificates.x509 import (
    Certificate,
    generate_key,
    key_matches,
    read_certificate,
)
from metalk8s_expand.cluster.nodes import roles
from metalk8s_expand.platform.errors import DeployError, UnreachableError
from metalk8s_expand.platform.messages import serialize_texts
from tests.fakes.certificate_authority import CertificateAuthority

NODE = signing_policies.Subject("w-1", "192.0.2.3", (roles.NODE,))
CONTENTS = signing_policies.build_expected_contents(NODE)
CLIENT, SERVER = "kubelet-client", "kubelet-server"


class Host:
    """The directory of the certificates of a worker, and the CA that signs them."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.authority = CertificateAuthority(directory)
        self.policies = signing_policies.build_policies(NODE)
        self.paths = {purpose: str(directory / purpose) for purpose in CONTENTS}
        self.now = read_certificate(directory / "ca.crt").not_before + 60
        self.requests: list[Mapping[str, str]] = []

    def sign(self, public_keys: Mapping[str, str]) -> Mapping[str, str]:
        self.requests.append(public_keys)

        def sign_one(policy: str, public_key: str) -> Any:
            return self.authority.sign(self.policies[policy], public_key)

        answer = signing.sign_all("w-1", public_keys, sign_one)
        return signing.extract_signed_certificates("boot", {"boot": answer})

    def needed(self, contents: Mapping[str, Any] = CONTENTS, days: float = 30) -> dict[str, str]:
        return signing.find_due_certificates(
            self.paths, contents, self.now, days, directory=str(self.directory)
        )

    def renew(self, sign: signing.Signer | None = None) -> dict[str, str]:
        return signing.renew(self.paths, self.needed(), sign or self.sign)

    def key(self, purpose: str) -> Path:
        return self.directory / f"{purpose}.key"

    def certificate(self, purpose: str) -> Path:
        return self.directory / f"{purpose}.crt"

    def files(self) -> dict[str, bytes]:
        """Return the content of the files of the node by their names."""
        return {
            path.name: path.read_bytes()
            for path in self.directory.iterdir()
            if path.is_file() and not path.name.startswith("ca.")
        }


@pytest.fixture
def host(tmp_path: Path) -> Host:
    return Host(tmp_path / "pki")


@pytest.fixture
def signed(host: Host) -> Host:
    """A host that has all its certificates."""
    host.renew()
    host.requests.clear()
    return host


def test_blank_host_gets_all_certificates_by_one_request(host: Host) -> None:
    assert host.renew() == dict.fromkeys(CONTENTS, "it does not exist")
    assert len(host.requests) == 1
    for purpose, wanted in CONTENTS.items():
        certificate = read_certificate(host.certificate(purpose))
        assert key_matches(host.key(purpose), certificate)
        assert list(certificate.names) == wanted["names"]
    assert host.needed() == {}


def test_only_public_keys_leave_the_host(host: Host) -> None:
    host.renew()
    [request] = host.requests
    assert set(request) == set(CONTENTS)
    for text in request.values():
        assert text.startswith("-----BEGIN PUBLIC KEY-----")
        assert "PRIVATE" not in text


def test_modes_of_keys_and_certificates(host: Host) -> None:
    host.renew()
    for purpose in CONTENTS:
        assert stat.S_IMODE(host.key(purpose).stat().st_mode) == 0o600
        assert stat.S_IMODE(host.certificate(purpose).stat().st_mode) == 0o644


def test_second_run_requests_and_writes_nothing(signed: Host) -> None:
    before = signed.files()
    assert signed.needed() == {}
    assert signed.files() == before


def replaced_key(host: Host) -> None:
    host.key(SERVER).write_text(generate_key())


def stranger(host: Host) -> None:
    (host.directory / "ca.crt").write_bytes(
        CertificateAuthority(host.directory.parent / "other").certificate("ca").read_bytes()
    )


REASONS: dict[str, tuple[Callable[[Host], object], str]] = {
    "missing": (lambda host: host.certificate(SERVER).unlink(), "it does not exist"),
    "empty": (lambda host: host.certificate(SERVER).write_text(""), "it cannot be read"),
    "binary": (lambda host: host.certificate(SERVER).write_bytes(b"\xff\0\x80"), "cannot be read"),
    "key missing": (lambda host: host.key(SERVER).unlink(), "its key does not exist"),
    "key empty": (lambda host: host.key(SERVER).write_text(""), "its key cannot be read"),
    "key binary": (lambda host: host.key(SERVER).write_bytes(b"\xff\0\x80"), "its key cannot be"),
    "other key": (replaced_key, "its key does not match"),
}


@pytest.mark.parametrize("name", REASONS)
def test_damaged_file_is_replaced_and_others_stay(signed: Host, name: str) -> None:
    damage, why = REASONS[name]
    before = signed.files()
    damage(signed)
    assert list(signed.needed()) == [SERVER]
    assert why in signed.needed()[SERVER]
    signed.renew()
    assert list(signed.requests[0]) == [SERVER]
    assert signed.needed() == {}
    contents = signed.files()
    assert stat.S_IMODE(signed.key(SERVER).stat().st_mode) == 0o600
    assert {name: contents[name] for name in contents if CLIENT in name} == {
        name: before[name] for name in before if CLIENT in name
    }
    assert set(contents) == set(before), "no temporary file stays"


def test_certificates_of_another_authority_are_replaced(signed: Host) -> None:
    stranger(signed)
    assert signed.needed() == dict.fromkeys(CONTENTS, "another CA signed it")


def test_missing_authority_does_not_trigger_renewal(signed: Host) -> None:
    (signed.directory / "ca.crt").unlink()
    assert signed.needed() == {}


@pytest.mark.parametrize(
    ("changes", "why"),
    [
        ({"names": ["DNS:w-1", "IP:192.0.2.9"]}, "its names are DNS:w-1, IP:192.0.2.3, not"),
        ({"subject": "CN=x"}, "its subject is O=system:nodes,CN=system:node:w-1, not CN=x"),
    ],
    ids=["names", "subject"],
)
def test_changed_declaration_is_a_reason(signed: Host, changes: dict[str, Any], why: str) -> None:
    contents = {**CONTENTS, SERVER: {**CONTENTS[SERVER], **changes}}
    assert list(signed.needed(contents)) == [SERVER]
    assert why in signed.needed(contents)[SERVER]


def test_expiring_certificate_is_renewed_and_keeps_the_keys(signed: Host) -> None:
    keys = {purpose: signed.key(purpose).read_text() for purpose in CONTENTS}
    serials = {read_certificate(signed.certificate(purpose)).serial for purpose in CONTENTS}
    signed.now += 336 * 86_400
    assert signed.needed(days=20) == {}
    assert signed.needed() == dict.fromkeys(CONTENTS, "less than 30 days are left")
    signed.renew()
    assert {purpose: signed.key(purpose).read_text() for purpose in CONTENTS} == keys
    assert not serials & {
        read_certificate(signed.certificate(purpose)).serial for purpose in CONTENTS
    }


def test_readable_key_is_kept_and_its_mode_corrected(signed: Host) -> None:
    """An RSA key that an operator has put there stays, too."""
    key = signed.authority.rsa_key()
    signed.key(SERVER).write_text(key)
    signed.key(SERVER).chmod(0o644)
    assert signed.renew() == {SERVER: "its key does not match"}
    assert signed.key(SERVER).read_text() == key
    assert stat.S_IMODE(signed.key(SERVER).stat().st_mode) == 0o600


def test_key_with_passphrase_is_replaced(signed: Host) -> None:
    parsed = serialization.load_pem_private_key(signed.key(SERVER).read_bytes(), None)
    locked = serialization.BestAvailableEncryption(b"x")
    signed.key(SERVER).write_bytes(
        parsed.private_bytes(serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, locked)
    )
    assert "its key cannot be read" in signed.needed()[SERVER]
    signed.renew()
    assert signed.needed() == {}


class TestInvalidResponses:
    """The host writes nothing if the CA minion's response is invalid."""

    def refused(self, host: Host, sign: signing.Signer) -> DeployError:
        host.key(SERVER).parent.mkdir(exist_ok=True)
        before = host.files()
        with pytest.raises(DeployError) as error:
            host.renew(sign)
        assert host.files() == before
        assert error.value.log
        return error.value

    def test_refused_certificate_writes_nothing(self, host: Host) -> None:
        del host.policies["w-1/kubelet-server"]

        def sign(public_keys: Mapping[str, str]) -> Mapping[str, str]:
            def sign_one(policy: str, public_key: str) -> Any:
                if policy not in host.policies:
                    return {"data": None, "errors": ["not permitted"]}
                return host.authority.sign(host.policies[policy], public_key)

            answer = signing.sign_all("w-1", public_keys, sign_one)
            assert set(answer["signed"]) == {CLIENT}
            return signing.extract_signed_certificates("boot", {"boot": answer})

        error = self.refused(host, sign)
        assert serialize_texts(list(error.problems)) == ["kubelet-server: not permitted"]
        assert "the CA minion boot rejected the request for certificates" in error.message
        assert "declaration" in str(error.hint)

    def test_missing_certificate_writes_nothing(self, host: Host) -> None:
        error = self.refused(host, lambda keys: {CLIENT: host.sign(keys)[CLIENT]})
        assert "did not return a certificate for the key of kubelet-server" in error.message

    def test_certificate_of_another_key_writes_nothing(self, host: Host) -> None:
        def swapped(keys: Mapping[str, str]) -> Mapping[str, str]:
            changes = host.sign(keys)
            return {CLIENT: changes[SERVER], SERVER: changes[CLIENT]}

        assert "did not return a certificate for the key of" in self.refused(host, swapped).message

    @pytest.mark.parametrize("text", ["", "no certificate", "-----BEGIN CERTIFICATE-----\nx"])
    def test_response_without_a_certificate_writes_nothing(self, host: Host, text: str) -> None:
        self.refused(host, lambda keys: {**host.sign(keys), SERVER: text})

    def test_invalid_response_keeps_old_certificates(self, signed: Host) -> None:
        signed.certificate(SERVER).unlink()
        self.refused(signed, lambda keys: {})

    @pytest.mark.parametrize("answers", [None, {}, []])
    def test_unresponsive_minion_is_unreachable(self, answers: Any) -> None:
        with pytest.raises(UnreachableError, match="boot did not respond to") as error:
            signing.extract_signed_certificates("boot", answers)
        assert "metalk8s_expand_ca.sign" in str(error.value.hint)
        assert "peer" in str(error.value.hint)
        assert error.value.log

    @pytest.mark.parametrize(
        "answer", ["'metalk8s_expand_ca.sign' is not available.", None, False, {}, {"refused": {}}]
    )
    def test_unexpected_response_is_an_error_with_its_text(self, answer: Any) -> None:
        with pytest.raises(
            DeployError, match="the CA minion boot returned an unexpected response: "
        ) as error:
            signing.extract_signed_certificates("boot", {"boot": answer}, "metalk8s-2.0")
        assert str(answer)[:20] in error.value.message
        if isinstance(answer, str):
            assert str(error.value.hint).endswith(
                ": salt boot saltutil.sync_all saltenv=metalk8s-2.0"
            )
        else:
            assert error.value.hint is None

    def test_response_of_another_minion_is_ignored(self) -> None:
        with pytest.raises(DeployError, match="boot returned an unexpected response: None"):
            signing.extract_signed_certificates("boot", {"w-9": {"signed": {}, "refused": {}}})

    def test_control_characters_of_a_response_are_not_printed(self) -> None:
        with pytest.raises(DeployError) as error:
            signing.extract_signed_certificates("boot", {"boot": "\x1b[2Jgone"})
        assert "\x1b" not in error.value.message


def test_authority_signs_by_the_requester_policies_only() -> None:
    requests: list[str] = []

    def sign_one(policy: str, public_key: str) -> Any:
        requests.append(policy)
        return {"data": None, "errors": []}

    key = ed25519.Ed25519PrivateKey.generate().public_key()
    pem = key.public_bytes(
        serialization.Encoding.PEM, serialization.PublicFormat.SubjectPublicKeyInfo
    ).decode()
    answer = signing.sign_all("w-1", {"admin": pem, "../w-2/admin": pem}, sign_one)
    assert requests == ["w-1/admin", "w-1/../w-2/admin"]
    assert answer["signed"] == {}
    assert set(answer["refused"].values()) == {"no certificate was issued"}


def test_signed_certificate_is_pem(host: Host) -> None:
    host.renew()
    text = host.certificate(CLIENT).read_text()
    assert x509.load_pem_x509_certificate(text.encode()).serial_number


NOW = 1_000_000.0
MEMBER = Subject("cp-1", "192.0.2.2", (roles.MASTER, roles.ETCD), ("kubernetes",), ("10.96.0.1",))
WANTED = build_expected_contents(MEMBER)["apiserver"]
GOOD = Certificate(
    subject="CN=kube-apiserver",
    issuer="CN=kubernetes",
    serial="1",
    not_before=0.0,
    public_key=b"",
    names=tuple(WANTED["names"]),
    not_after=NOW + 31 * DAY_S,
    authority_key="ab12",
)


def reason(found: Certificate, wanted: dict[str, Any] = WANTED, authority: str = "ab12") -> str:
    return find_reason_to_sign(found, wanted, authority, NOW, 30)


def test_up_to_date_certificate_needs_no_signature() -> None:
    assert reason(GOOD) is None


@pytest.mark.parametrize(
    ("found", "why"),
    [
        (replace(GOOD, not_after=NOW + 30 * DAY_S - 1), "less than 30 days are left"),
        (replace(GOOD, not_after=NOW - 1), "less than 30 days are left"),
        (replace(GOOD, subject="CN=admin"), "its subject is CN=admin, not CN=kube-apiserver"),
        (replace(GOOD, subject="O=x,CN=kube-apiserver"), "its subject is O=x,CN=kube-apiserver"),
        (replace(GOOD, names=GOOD.names[1:]), "its names are"),
        (replace(GOOD, names=(*GOOD.names, "DNS:x")), "its names are"),
        (replace(GOOD, names=()), "its names are none, not DNS:cp-1"),
        (replace(GOOD, authority_key="cd34"), "another CA signed it"),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_difference_is_a_reason(found: Certificate, why: str) -> None:
    assert why in reason(found)


def test_days_may_be_a_fraction() -> None:
    certificate = replace(GOOD, not_after=NOW + DAY_S / 2)
    assert find_reason_to_sign(certificate, WANTED, "ab12", NOW, 0.4) is None
    assert (
        find_reason_to_sign(certificate, WANTED, "ab12", NOW, 0.6) == "less than 0.6 days are left"
    )


def test_order_of_names_and_attributes_does_not_matter() -> None:
    kubelet = build_expected_contents(MEMBER)["kubelet-client"]
    assert kubelet["subject"] == "O=system:nodes,CN=system:node:cp-1"
    certificate = replace(GOOD, subject="CN=system:node:cp-1,O=system:nodes", names=())
    assert reason(certificate, kubelet) is None
    assert reason(replace(GOOD, names=tuple(reversed(GOOD.names)))) is None


@pytest.mark.parametrize(
    ("authority", "signer"),
    [("", "ab12"), ("ab12", "")],
    ids=["no CA on the node", "no identifier"],
)
def test_unknown_authority_does_not_trigger_renewal(authority: str, signer: str) -> None:
    assert reason(replace(GOOD, authority_key=signer), authority=authority) is None
