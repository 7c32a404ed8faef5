"""Secrets of every form are left out of log lines, and the rest of a line stays."""

from __future__ import annotations

import base64
import hashlib
import json

import pytest
from hypothesis import given
from hypothesis import strategies as st

from metalk8s_expand.platform.remote.redact_logs import REDACTED, REDACTED_KEY, redact_lines
from metalk8s_expand.platform.sanitize import sanitize, sanitize_json
from tests.timing import assert_scales_linearly

PEM = ["-----BEGIN RSA PRIVATE KEY-----", "MIIEpAIBAAKCAQEA7" * 3, "cXdlcnR5dWlvcA==", "-----END RSA PRIVATE KEY-----"]  # fmt: skip
JWT = "eyJhbGciOiJSUzI1NiIsImtpZCI6IngifQ.eyJpc3MiOiJrdWJlIn0.c2lnbmF0dXJl"
# A value that no rule and no other text of a line holds.
SECRETS = st.text(
    st.characters(exclude_categories=("C", "Z"), exclude_characters="[]"), min_size=1, max_size=20
).map(lambda text: f"Qx7{text}9zK")
NAMES = st.sampled_from(
    ["password", "PASSWORD", "db_password", "token", "id-token", "refresh-token", "secret", "clientSecret",
     "AWS_SECRET_ACCESS_KEY", "client-key-data", "client-certificate-data", "certificate-authority-data",
     "api_key", "apiKey", "passphrase", "tls.key", "credentials", "bindPW"]
)  # fmt: skip
PREFIXES = st.sampled_from(
    ["", "  ", "2026-11-29T09:00:00+0000 w-1 kubelet[12]: ", "- ", "{", "x=1 "]
)


def cleaned(text: str) -> str:
    return "\n".join(redact_lines(text.split("\n")))


@given(PREFIXES, NAMES, SECRETS)
def test_value_of_secret_name_is_left_out_in_every_notation(
    prefix: str, name: str, secret: str
) -> None:
    document = json.dumps({name: secret, "other": 1}, ensure_ascii=False)
    for text in (
        f"{name}: {secret}",
        f"{name}: {secret} and more of it {secret}",
        f"{name}={secret}",
        f"--{name.replace('_', '-').replace('tls.key', 'tls-private-key')}={secret}",
        document,
        json.dumps({"log": document}, ensure_ascii=False),
        json.dumps({"log": json.dumps({"log": document}, ensure_ascii=False)}, ensure_ascii=False),
        repr({name: secret}),
        repr([(name, secret)]),
        json.dumps(repr([(name, secret.encode())]), ensure_ascii=False),
        json.dumps({"name": name, "value": secret}, ensure_ascii=False),
        f"EnvVar{{Name:{name},Value:{secret},ValueFrom:nil}}",
    ):
        assert "Qx7" not in cleaned(prefix + text), text
        assert "9zK" not in cleaned(prefix + text), text


@given(PREFIXES, st.sampled_from(["Authorization", "authorization", "Proxy-Authorization", "Cookie"]), SECRETS)  # fmt: skip
def test_header_is_left_out_to_end_of_line(prefix: str, header: str, secret: str) -> None:
    for value in (f"Bearer {secret}", f'Digest username="x", response="{secret}"', secret):
        assert "Qx7" not in cleaned(f"{prefix}{header}: {value}")
        assert "9zK" not in cleaned(f'{prefix}"{header}":["{value}"]')


@given(SECRETS)
def test_credentials_are_left_out_without_name(secret: str) -> None:
    assert "Qx7" not in cleaned(f"sent bearer {secret} to the API")
    if not set(secret) & set("/:@"):
        assert "Qx7" not in cleaned(f"proxy http://ops:{secret}@proxy:3128/ refused")


@given(st.text())
def test_second_pass_changes_nothing(text: str) -> None:
    once = redact_lines(text.split("\n"))
    assert redact_lines(once) == once


@given(
    st.lists(
        st.sampled_from([*PEM[1:3], "an ordinary line", "password: x", f"a {JWT}"]), max_size=12
    )
)
def test_no_line_of_key_or_token_stays(lines: list[str]) -> None:
    text = "\n".join(redact_lines([*PEM[:1], *lines, *PEM[1:]]))
    assert PEM[2] not in text
    assert "PRIVATE KEY-----" not in text
    assert JWT[:20] not in text


@pytest.mark.parametrize("prefix", ["", "    ", "Nov 29 09:00:00 w-1 kubelet[1]: "])
def test_private_key_becomes_one_line(prefix: str) -> None:
    lines = ["before", *(prefix + line for line in PEM), "after"]
    assert redact_lines(lines) == ["before", prefix + REDACTED_KEY, "after"]


def test_text_that_begins_within_key_shows_no_rest_of_it() -> None:
    assert redact_lines([*PEM[1:], "after"]) == [REDACTED_KEY, "after"]


def test_text_that_ends_within_key_shows_no_part_of_it() -> None:
    assert redact_lines(["before", *PEM[:2]]) == ["before", REDACTED_KEY]


def test_key_in_one_line_is_left_out() -> None:
    line = "key: \\n".join(["x ", *PEM, " y"])
    assert PEM[1] not in cleaned(line)
    assert cleaned("\\n".join(PEM)) == REDACTED_KEY


@pytest.mark.parametrize(
    ("line", "shown"),
    [
        (f"got {JWT} from the API", f"got {REDACTED} from the API"),
        ("kubeadm join --token abcdef.0123456789abcdef", f"kubeadm join --token {REDACTED}"),
        ("uses abcdef.0123456789abcdef", f"uses {REDACTED}"),
        ("http://ops:s3cret@proxy:3128", f"http://ops:{REDACTED}@proxy:3128"),
        ('{"password":"a\\"b","user":"ops"}', f'{{"password":{REDACTED},"user":"ops"}}'),
    ],
)
def test_rest_of_line_stays(line: str, shown: str) -> None:
    assert cleaned(line) == shown


@pytest.mark.parametrize(
    "line",
    [
        "open /etc/kubernetes/pki/sa.key: no such file or directory",
        'E1129 pod_workers.go:1 "Error syncing pod" err="CrashLoopBackOff" pod="kube-system/etcd-cp-1"',
        "image sha256:9f86d081884c7d659a2feaa0c55ad015a3bf4f1b2b0b822cd15d6c15b0f00a08",
        "/var/lib/kubelet/pods/1b4e28ba-2fa1-11d2-883f-0016d3cca427/volumes/kubernetes.io~projected",
        'MountVolume.SetUp failed for volume "kube-api-access": secretName default not found',
        "Unable to authenticate the request: x509: certificate signed by unknown authority",
        "[ERROR   ] Master has rejected our public key",
        "salt-run metalk8s_expand.remove_node basic dry_run=True",
        "salt-run metalk8s_expand.expand profiles=basic plan=0123456789ab",
        "w-basic worker-node-12",
    ],
)
def test_ordinary_line_stays(line: str) -> None:
    assert cleaned(line) == line


def encode(seed: str) -> str:
    return base64.b64encode(hashlib.sha384(seed.encode()).digest()).decode()


@pytest.mark.parametrize(
    "text",
    [
        "https://ops:Qx7@9zK@mirror/a",
        "https://ops:Qx7/9zK@mirror/a",
        "https://Qx79zK@mirror/a",
        "https://mirror/a?access_token=Qx79zK",
        "https://mirror/a?auth=Qx7&X-Amz-Signature=9zK",
        '{"auths":{"registry":{"auth":"Qx79zK"}}}',
        "DB_PASS=Qx79zK",
        "tokens:\n- Qx7\n- 9zK",
        "ops:Qx79zK@mirror",
        "curl -u ops:Qx79zK https://mirror",
        "keys:\n  - secret: |\n      Qx7\n      9zK",
        '{"tokens":["Qx7", "9zK"]}',
        '{"example.com/password": "Qx79zK"}',
        "password: the Qx79zK",
        f"{encode('a')}\nQx7{encode('b')}\n9zKa",
        f"{'x ' * 490}https://ops:Qx7{'a' * 100}9zK@mirror {'x ' * 1000}",
    ],
)
def test_any_text_loses_its_secrets_before_it_is_shortened(text: str) -> None:
    once = sanitize(text)
    assert "Qx7" not in once
    assert "9zK" not in once
    assert len(once) > 2000 or sanitize(once) == once


@pytest.mark.parametrize(
    "value",
    [
        "node01.k8sproductionlab",
        "salt-run metalk8s_expand.expand node01.internalcluster1,vault-secret redeploy=True",
        "node token: its kubelet is not Ready",
        "metalk8s_expand:nodes:token:address",
        'failed to fetch token: serviceaccounts "web" is forbidden',
        'volume "db-secret" : secret "db-secret" not found',
        "invalid bearer token",
        "echo ops 'ALL=(ALL) NOPASSWD:ALL'",
        "kubectl taint node w-1 secret=yes:NoSchedule- token:NoExecute-",
        "signing_private_key: /etc/kubernetes/pki/ca.key",
        "https://[2001:db8::1]:2380",
        "ssh://root@192.0.2.1:22",
        f"https://registry:5000/pause:3.10@sha256:{'9f' * 32}",
        f"pause:3.10@sha256:{'9f' * 32}",
        f"containerID={'9f' * 32}",
        f"sha512-{encode('a')}",
        f"SHA256:{encode('a')[:43]}",
        ":".join(["9f"] * 32),
        f"ssh-rsa AAAAB3NzaC1yc2E{encode('a') * 6} root@host",
        f"/srv/Data/of/the/Team/{'Archive' * 10}",
        ["-----BEGIN CERTIFICATE-----", encode("a"), "YQ==", "-----END CERTIFICATE-----"],
        {"labels": {"secret": "high"}},
    ],
)
def test_data_stays(value: object) -> None:
    assert sanitize_json(value) == value


@pytest.mark.parametrize("last_line", [4, 40, 60, 76])
def test_diff_of_a_renewed_kubeconfig_shows_no_line_of_its_keys(last_line: int) -> None:
    """MetalK8s stores the key as bytes, which YAML wraps. A log may start at any of those lines."""
    lines = ["     client-key-data: !!binary |"]
    for sign in "-+":
        body = [(encode(f"{sign}{number}") * 2)[:76] for number in range(3)]
        lines += [f"{sign}      {text}" for text in (*body[:-1], body[-1][:last_line])]

    shown = [*redact_lines(lines), *sanitize_json(lines), sanitize("\n".join(lines))]

    assert [line for line in lines[1:] if line.split()[1] in " ".join(shown)] == []


def test_public_key_stays_and_private_key_does_not() -> None:
    public = ["-----BEGIN PUBLIC KEY-----", encode("a"), encode("b"), "-----END PUBLIC KEY-----"]
    assert sanitize(sanitize("\n".join(public))) == "\\n".join(public)
    assert sanitize_json(PEM) == [REDACTED_KEY]


@pytest.mark.slow
@pytest.mark.parametrize(
    "piece",
    [
        "-", "--", "a-", "a.", "eyJ-", "-----BEGIN PRIVATE KEY-----", "-----BEGIN A", "token", "--token ",
        "a://", "password: ", "\\", '"', "cookie ", "authorization", "tls.key", ":", " ", "basic ",
        "//a:", "//", "@", "a:", "a@", "https://a@", "('token', ", "token=", "token:\n", "\n ", "A" * 63 + " ",
        "aB" * 32 + "\\n", "BEGIN CERTIFICATE-----", "END PRIVATE KEY\n", "token,value", " -u a", "\t", "aB",
        "+  ", "-  aB12",
    ],
)  # fmt: skip
def test_time_does_not_grow_with_the_square_of_the_length(piece: str) -> None:
    """A program of a host can print any line."""

    for start in ("", "password ", "token: ", "http://a:"):
        assert_scales_linearly(
            lambda length, start=start: sanitize(start + piece * (length // len(piece))), 100_000
        )
