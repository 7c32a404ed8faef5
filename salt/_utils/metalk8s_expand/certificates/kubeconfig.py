"""Read the certificates of a kubeconfig, whether it embeds them or refers to files.

A kubeconfig may contain a private key, so results and error messages never quote its content.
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
    """The credentials of one kubeconfig context. All methods may raise OSError or ValueError."""

    # The kubeconfig file.
    path: Path
    # The context's ``user`` section.
    user: Mapping[str, Any] = field(repr=False)
    # The context's ``cluster`` section.
    cluster: Mapping[str, Any] = field(repr=False)

    def read_client_certificate(self) -> StoredCertificate | None:
        """Return the client certificate, or None if the user authenticates in another way."""
        chain = self._read_certificates(self.user, "client-certificate")
        return chain[0] if chain else None

    def read_authority(self) -> StoredCertificate | None:
        """Return the cluster's CA certificate, or None if the kubeconfig has none.

        During a CA rotation, both the old and the new CA are listed. The one that expires last is
        returned.
        """
        bundle = self._read_certificates(self.cluster, "certificate-authority")
        return max(bundle, key=lambda stored: stored.certificate.not_after, default=None)

    def key_matches(self, certificate: Certificate) -> bool:
        """Return whether the user's private key belongs to the certificate."""
        source = self._read_field(self.user, "client-key")
        if source is None:
            raise FileNotFoundError(f"{self.path} has no client-key")
        _path, private_key = source
        try:
            return x509.derive_public_key(private_key.decode()) == certificate.public_key
        except (ValueError, TypeError):
            raise ValueError("client-key is not a private key") from None

    def _read_certificates(self, section: Mapping[str, Any], name: str) -> list[StoredCertificate]:
        source = self._read_field(section, name)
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

    def _read_field(self, section: Mapping[str, Any], name: str) -> tuple[Path, bytes] | None:
        """Return the file that holds a field's content, and that content, or None if it is unset.

        As in client-go, ``NAME-data`` takes precedence over the file that ``NAME`` refers to.
        """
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
            # Do not quote the path: it could be a key that was pasted into the wrong field.
            raise ValueError(f"the file in {name} cannot be opened: {error.strerror}") from None


def load_credentials(path: str | Path, context: str | None = None) -> Credentials:
    """Return the credentials of a context, by default the current one.

    Raise OSError if the file cannot be read, and ValueError if it is malformed.
    """
    import yaml

    try:
        config = yaml.safe_load(Path(path).read_text(encoding="utf-8"))
        contexts = _index_by_name(config["contexts"], "context")
        selected = contexts[context or config["current-context"]]
        users = _index_by_name(config["users"], "user")
        clusters = _index_by_name(config.get("clusters") or (), "cluster")
        cluster = clusters.get(selected.get("cluster", ""), {})
        return Credentials(Path(path), users[selected["user"]], cluster)
    except (yaml.YAMLError, AttributeError, KeyError, TypeError, ValueError):
        # The parser's message would quote a line of the file.
        raise ValueError("it is not a kubeconfig with a current user") from None


def _index_by_name(entries: Any, kind: str) -> dict[str, dict[str, Any]]:
    return {entry["name"]: dict(entry.get(kind) or {}) for entry in entries}
