"""Read this host's certificates and public keys as PEM, for ``certificates/x509.py`` to parse.

No result or error quotes a private key or a kubeconfig. Minions without the library load this file
too, so it runs on Python 3.6, and imports only PyYAML besides the standard library.
"""

import base64
import re
import socket
import ssl
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, Callable, Dict, List, Mapping, Optional, Sequence, Tuple

HANDSHAKE_TIMEOUT_S = 3.0
_CERTIFICATE = re.compile(
    rb"-----BEGIN (?:X509 )?CERTIFICATE-----([^-]+)-----END (?:X509 )?CERTIFICATE-----"
)
_LOOPBACK_BY_WILDCARD = {"0.0.0.0": "127.0.0.1", "::": "::1"}

# From PEM to PEM. It may raise ValueError, TypeError or OSError.
DerivePublicKey = Callable[[str], str]
# Returns the address, port and process of each socket that listens on one of these ports.
FindListeners = Callable[[List[int]], Sequence[Tuple[str, int, str]]]
# What a file, a field or a port has. If that is unknown, it has ``error`` or ``missing``.
Reading = Dict[str, Any]


def read_material(
    locations: Mapping[str, Any],
    expected: Mapping[str, str],
    address: str,
    now: float,
    derive_public_key: DerivePublicKey,
    find_listeners: FindListeners,
) -> Dict[str, Any]:
    """Return the readings of all ``files``, ``kubeconfigs`` and ``ports``, by purpose.

    ``locations`` has the PKI ``directory``, the ``purposes`` of its files by path, and by purpose
    the ``optional`` certificates, the ``kubeconfigs`` and the ``ports``. The ``expected`` ones are
    reported even if they are missing. The path of a certificate has no extension.
    """
    pki = Path(locations["directory"])
    optional = locations["optional"].items()
    paths = {purpose: path for purpose, path in optional if Path(f"{path}.crt").exists()}
    for file in sorted(pki.rglob("*.crt")):
        path = str(file.with_suffix(""))
        if path not in paths.values():
            paths[locations["purposes"].get(path, path)] = path
    paths.update(expected)

    files = {purpose: _read_pair(path, derive_public_key) for purpose, path in paths.items()}
    kubeconfigs = {
        purpose: _read_kubeconfig(Path(path), derive_public_key)
        for purpose, path in locations["kubeconfigs"].items()
    }
    ports = {
        purpose: port
        for purpose, port in locations["ports"].items()
        if files.get(purpose, {}).get("certificates")
    }
    listeners = find_listeners(list(ports.values()))

    def read_port(port: int) -> Reading:
        # MetalK8s's programs do not listen on loopback, and others listen only there.
        hosts = [_LOOPBACK_BY_WILDCARD.get(host, host) for host, at, _ in listeners if at == port]
        host = hosts[0] if hosts and address not in hosts else address or "127.0.0.1"
        # etcd logs every client that has no certificate.
        client = (pki / "etcd/healthcheck-client.crt", pki / "etcd/healthcheck-client.key")
        try:
            return {"port": port, "certificate": fetch_served_certificate(host, port, client)}
        except (OSError, ValueError) as error:
            return {"port": port, "error": str(error)}

    with ThreadPoolExecutor(max_workers=len(ports) or 1) as pool:
        futures = {purpose: pool.submit(read_port, port) for purpose, port in ports.items()}
    served = {purpose: future.result() for purpose, future in futures.items()}
    return {"now": now, "files": files, "kubeconfigs": kubeconfigs, "ports": served}


def read_client_certificate(path: Path, context: Optional[str]) -> Optional[Reading]:
    """Return None if the context's user has none. May raise OSError or ValueError."""
    user, _ = _load_context(path, context)
    return _read_certificate_field(path, user, "client-certificate")


def fetch_served_certificate(
    address: str,
    port: int,
    client: Optional[Tuple[Path, Path]] = None,
    timeout: float = HANDSHAKE_TIMEOUT_S,
) -> List[str]:
    """Connect by address, as API servers do to kubelets. Nothing is verified. May raise OSError."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    if client and all(path.is_file() for path in client):
        context.load_cert_chain(*client)
    connection = socket.create_connection((address, port), timeout)
    with connection, context.wrap_socket(connection) as tls:
        return _format_pem(base64.b64encode(tls.getpeercert(binary_form=True) or b""))


def _read_pair(path: str, derive_public_key: DerivePublicKey) -> Reading:
    file = Path(f"{path}.crt")
    try:
        certificates = _extract_certificates(file.read_bytes())
    except (OSError, ValueError) as error:
        return _describe_failure(file, error)
    key = _read_public_key(Path(f"{path}.key").read_bytes, derive_public_key)
    return {"path": str(file), "certificates": certificates[:1], "key": key}


def _read_kubeconfig(path: Path, derive_public_key: DerivePublicKey) -> Reading:
    try:
        user, cluster = _load_context(path, None)
    except (OSError, ValueError) as error:
        return _describe_failure(path, error)
    key = _read_public_key(lambda: _read_field(path, user, "client-key")[1], derive_public_key)
    return {
        "path": str(path),
        "client-certificate": _read_certificate_field(path, user, "client-certificate"),
        "certificate-authority": _read_certificate_field(path, cluster, "certificate-authority"),
        "key": key,
    }


def _describe_failure(path: Path, error: Exception) -> Reading:
    if isinstance(error, FileNotFoundError):
        return {"path": str(path), "missing": True}
    return {"path": str(path), "error": str(error)}


def _read_public_key(read_key: Callable[[], bytes], derive_public_key: DerivePublicKey) -> Reading:
    try:
        return {"public_key": derive_public_key(read_key().decode()).splitlines()}
    except FileNotFoundError:
        return {"missing": True}
    except (OSError, ValueError, TypeError):
        # The error could quote the key.
        return {"error": "it is not a readable private key"}


def _load_context(path: Path, name: Optional[str]) -> Tuple[Dict[str, Any], Dict[str, Any]]:
    """Return the user and the cluster of a context, by default of the current one."""
    import yaml

    def index(kind: str) -> Dict[str, Dict[str, Any]]:
        return {each["name"]: dict(each.get(kind) or {}) for each in config.get(f"{kind}s") or ()}

    try:
        config = yaml.safe_load(path.read_text(encoding="utf-8"))
        context = index("context")[name or config["current-context"]]
        return index("user")[context["user"]], index("cluster").get(context.get("cluster", ""), {})
    except (yaml.YAMLError, AttributeError, KeyError, TypeError, ValueError):
        # The parser's error would quote a line of the file.
        raise ValueError("it is not a kubeconfig with a current user") from None


def _read_certificate_field(
    kubeconfig: Path, section: Mapping[str, Any], name: str
) -> Optional[Reading]:
    try:
        path, content = _read_field(kubeconfig, section, name)
    except FileNotFoundError:
        return None
    except ValueError as error:
        return {"error": str(error)}
    return {"path": str(path), "certificates": _extract_certificates(content)}


def _read_field(kubeconfig: Path, section: Mapping[str, Any], name: str) -> Tuple[Path, bytes]:
    """Return the file and the content of a field. As in client-go, ``NAME-data`` wins.

    Raise FileNotFoundError if the field is not set, and ValueError if it is unusable.
    """
    data, file = section.get(f"{name}-data"), section.get(name)
    if not data and not file:
        raise FileNotFoundError(name)
    path = kubeconfig if data else kubeconfig.parent / str(file)
    try:
        return path, base64.b64decode(data) if data else path.read_bytes()
    except OSError as error:
        # The path could be a key that was pasted into the wrong field.
        raise ValueError(f"the file in {name} cannot be opened: {error.strerror}") from None
    except (ValueError, TypeError):
        raise ValueError(f"{name} is malformed") from None


def _extract_certificates(content: bytes) -> List[List[str]]:
    """Everything else in the file is dropped, because it could be a private key."""
    return [_format_pem(body) for body in _CERTIFICATE.findall(content)]


def _format_pem(encoded: bytes) -> List[str]:
    """Return short lines, because the master escapes line breaks and truncates long strings."""
    lines = re.findall(".{1,64}", b"".join(encoded.split()).decode("ascii", "replace"))
    return ["-----BEGIN CERTIFICATE-----", *lines, "-----END CERTIFICATE-----"]
