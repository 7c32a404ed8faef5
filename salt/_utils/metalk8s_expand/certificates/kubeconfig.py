"""Read the certificates of a kubeconfig, whether it embeds them or refers to files.

A kubeconfig may hold a private key. No result and no exception of this module quotes the file.
"""

from __future__ import annotations

import base64
import re
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from metalk8s_expand.certificates import x509
from metalk8s_expand.certificates.x509 import Certificate

PEM_CERTIFICATE = re.compile(rb"-----BEGIN CERTIFICATE-----[^-]+-----END CERTIFICATE-----")


@dataclass(frozen=True)
class StoredCertificate:
    """A certificate and the file that holds it."""

    path: str
    certificate: Certificate


@dataclass(frozen=True)
class Credentials:
    """The user and the cluster of one context. Each method raises OSError or ValueError."""

    path: Path
    user: Mapping[str, Any] = field(repr=False)
    cluster: Mapping[str, Any] = field(repr=False)

    def read_client_certificate(self) -> StoredCertificate | None:
        """Return the user's certificate, or None if the user has another credential."""
        chain = self._read_certificates(self.user, "client-certificate")
        return chain[0] if chain else None

    def read_authority(self) -> StoredCertificate | None:
        """Return the CA that expires last: during a rotation, the old one is listed too."""
        bundle = self._read_certificates(self.cluster, "certificate-authority")
        return max(bundle, key=lambda item: item.certificate.not_after, default=None)

    def key_fits(self, certificate: Certificate) -> bool:
        """Return whether the user's private key belongs to the certificate."""
        source = self._read(self.user, "client-key")
        if source is None:
            raise FileNotFoundError(f"{self.path} has no client-key")
        try:
            return x509.derive_public_key(source[1].decode()) == certificate.public_key
        except (ValueError, TypeError):
            raise ValueError("client-key is not a private key") from None

    def _read_certificates(self, section: Mapping[str, Any], name: str) -> list[StoredCertificate]:
        source = self._read(section, name)
        if source is None:
            return []
        path, content = source
        try:
            parsed = [x509.parse_certificate(block) for block in PEM_CERTIFICATE.findall(content)]
        except ValueError:
            parsed = []
        if not parsed:
            raise ValueError(f"{name} is not a certificate")
        return [StoredCertificate(str(path), certificate) for certificate in parsed]

    def _read(self, section: Mapping[str, Any], name: str) -> tuple[Path, bytes] | None:
        """Return the file and the content of a field. Embedded data wins, as in client-go."""
        if data := section.get(f"{name}-data"):
            try:
                return self.path, base64.b64decode(data)
            except (ValueError, TypeError):
                raise ValueError(f"{name}-data is not base64") from None
        if not section.get(name):
            return None
        path = self.path.parent / str(section[name])
        try:
            return path, path.read_bytes()
        except OSError as error:
            # The value could be a key that was pasted into the wrong field.
            raise ValueError(f"the file in {name} cannot be opened: {error.strerror}") from None


def load_credentials(path: str | Path, context: str | None = None) -> Credentials:
    """Return the credentials of a context, by default the current one.

    Raises OSError or ValueError.
    """
    import yaml

    try:
        config = yaml.safe_load(Path(path).read_text(encoding="utf-8"))
        selected = _index(config["contexts"], "context")[context or config["current-context"]]
        user = _index(config["users"], "user")[selected["user"]]
        clusters = _index(config.get("clusters") or (), "cluster")
        return Credentials(Path(path), user, clusters.get(selected.get("cluster", ""), {}))
    except (yaml.YAMLError, AttributeError, KeyError, TypeError, ValueError):
        # The parser's message would quote a line of the file.
        raise ValueError("it is not a kubeconfig with a current user") from None


def _index(entries: Any, kind: str) -> dict[str, dict[str, Any]]:
    return {entry["name"]: dict(entry.get(kind) or {}) for entry in entries}
