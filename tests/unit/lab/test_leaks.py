"""Test the search for leaked keys.

It must search for parts of private keys only, because public keys are everywhere.
"""

from __future__ import annotations

import base64

import pytest
import yaml
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import ec, ed25519, rsa
from cryptography.hazmat.primitives.serialization import (
    Encoding,
    NoEncryption,
    PrivateFormat,
    PublicFormat,
)

from tests.lab import leaks

PEM = (PrivateFormat.PKCS8, PrivateFormat.TraditionalOpenSSL)
KEYS = [
    *((ec.generate_private_key(ec.SECP256R1()), form) for form in PEM),
    *((rsa.generate_private_key(public_exponent=65537, key_size=2048), form) for form in PEM),
    (ed25519.Ed25519PrivateKey.generate(), PrivateFormat.OpenSSH),
]


@pytest.mark.parametrize(
    ("key", "form"), KEYS, ids=lambda value: getattr(value, "name", type(value).__name__)
)
def test_key_pieces_come_from_the_private_key_only(
    key: ec.EllipticCurvePrivateKey, form: PrivateFormat
) -> None:
    text = key.private_bytes(Encoding.PEM, form, NoEncryption()).decode()
    pieces = leaks.pieces(text)
    assert pieces
    assert all(len(piece) > 40 and piece in text for piece in pieces)
    public = key.public_key()
    public_encodings = [public.public_bytes(Encoding.PEM, PublicFormat.SubjectPublicKeyInfo)]
    public_encodings.append(public.public_bytes(Encoding.OpenSSH, PublicFormat.OpenSSH))
    raw = public.public_bytes(Encoding.DER, serialization.PublicFormat.SubjectPublicKeyInfo)
    public_encodings += [base64.b64encode(raw[offset:]) for offset in range(3)]
    assert not [
        piece
        for piece in pieces
        for text in public_encodings
        if piece.encode() in text.replace(b"\n", b"")
    ]


def test_kubeconfigs_with_different_keys_share_no_piece() -> None:
    def build_kubeconfig() -> str:
        key = rsa.generate_private_key(public_exponent=65537, key_size=2048)
        pem = key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())
        return yaml.safe_dump({"users": [{"user": {"client-key-data": base64.b64encode(pem)}}]})

    kubeconfig, other = build_kubeconfig(), build_kubeconfig()

    pieces = leaks.pieces(kubeconfig)

    assert pieces
    assert all(piece in kubeconfig and piece not in other for piece in pieces)


def test_secret_of_encryption_configuration_is_a_piece() -> None:
    assert leaks.pieces("keys:\n  - name: key1\n    secret: abc=\n") == ["abc="]
