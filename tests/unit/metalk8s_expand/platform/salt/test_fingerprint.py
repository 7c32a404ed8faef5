"""Operators compare the fingerprints in our messages with the output of ``salt-key --finger``."""

import pytest
from cryptography.hazmat.primitives.asymmetric import rsa
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat
from salt.utils.crypt import pem_finger

from metalk8s_expand.platform.salt.fingerprint import compute_fingerprint


@pytest.mark.parametrize("line_break", ["\n", "\r\n"])
def test_fingerprint_is_the_one_that_salt_prints(tmp_path, line_break):
    key = rsa.generate_private_key(public_exponent=65537, key_size=2048).public_key()
    pem = key.public_bytes(Encoding.PEM, PublicFormat.SubjectPublicKeyInfo).decode()
    file = tmp_path / "minion.pub"
    file.write_text(pem)

    assert compute_fingerprint(pem.replace("\n", line_break)) == pem_finger(str(file))
