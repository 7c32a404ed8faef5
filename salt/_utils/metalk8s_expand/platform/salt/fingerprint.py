"""Compute the fingerprint of a Salt public key, for operators to compare."""

from __future__ import annotations

import hashlib

PEM_LINE_LENGTH = 64


def compute_fingerprint(public_key: str) -> str:
    """Return the SHA-256 fingerprint of a PEM public key, as ``salt-key --finger`` prints it.

    Salt hashes the base64 lines between BEGIN and END, including their line breaks. The lines are
    wrapped again here, so that the result does not depend on how the key was transported.
    """
    body = "".join(
        line.strip() for line in public_key.strip().splitlines() if not line.startswith("-----")
    )
    starts = range(0, len(body), PEM_LINE_LENGTH)
    wrapped = "".join(body[start : start + PEM_LINE_LENGTH] + "\n" for start in starts)
    digest = hashlib.sha256(wrapped.encode()).hexdigest()
    return ":".join(digest[index : index + 2] for index in range(0, len(digest), 2))
