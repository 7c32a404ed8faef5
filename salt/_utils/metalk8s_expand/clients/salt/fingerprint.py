"""Compute the fingerprint of a Salt public key, for operators to compare."""

from __future__ import annotations

import hashlib


def compute_fingerprint(public_key: str) -> str:
    """Return the colon-separated SHA-256 of the key's body, ignoring line breaks."""
    body = "".join(
        line.strip() for line in public_key.strip().splitlines() if not line.startswith("-----")
    )
    digest = hashlib.sha256(body.encode()).hexdigest()
    return ":".join(digest[index : index + 2] for index in range(0, len(digest), 2))
