"""Compute the fingerprint of a Salt public key, for operators to compare."""

from __future__ import annotations

import hashlib


def compute_fingerprint(public_key: str) -> str:
    """Return the SHA-256 fingerprint of a PEM public key, as colon-separated hexadecimal bytes.

    Only the base64 text between the BEGIN and END lines is hashed, without its line breaks.
    """
    body = "".join(
        line.strip() for line in public_key.strip().splitlines() if not line.startswith("-----")
    )
    digest = hashlib.sha256(body.encode()).hexdigest()
    return ":".join(digest[index : index + 2] for index in range(0, len(digest), 2))
