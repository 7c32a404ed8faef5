"""Read the public material of this host's certificates, without parsing any certificate.

That is the certificates in files and kubeconfigs, the public key of each private key, and the
certificates that local ports serve. ``certificates/x509.py`` interprets it, on this host or on
the master. No result or error message quotes a private key or a kubeconfig.

Minions without the library load this file too, so it must remain a single file that runs on Python
3.6. Besides the standard library it needs PyYAML, which every minion has. PEM data is returned as
lists of short lines, because the master escapes line breaks and truncates long strings.
"""

import base64
import re
import socket
import ssl
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, Callable, Dict, List, Mapping, Optional, Sequence, Tuple

HANDSHAKE_TIMEOUT_S = 3.0
PEM_LINE_LENGTH = 64

_PEM_CERTIFICATE = re.compile(
    rb"-----BEGIN (?:X509 )?CERTIFICATE-----([^-]+)-----END (?:X509 )?CERTIFICATE-----"
)
_IPV4_LOOPBACK = "127.0.0.1"
# Where to connect to a port that listens on a wildcard address.
_LOOPBACK_BY_WILDCARD = {"0.0.0.0": _IPV4_LOOPBACK, "::": "::1"}

# Returns the public key of a private key, both as PEM. Raises ValueError, TypeError or OSError.
DerivePublicKey = Callable[[str], str]
# Returns [address, port, process name] for each socket that listens on one of the given ports.
FindListeners = Callable[[List[int]], Sequence[Tuple[str, int, str]]]
# What was read from one file, kubeconfig field or port. If reading failed, it has ``error``, or
# ``missing`` for a file that does not exist.
Reading = Dict[str, Any]


def read_material(
    locations: Mapping[str, Any],
    expected: Mapping[str, str],
    address: str,
    now: float,
    derive_public_key: DerivePublicKey,
    find_listeners: FindListeners,
) -> Dict[str, Any]:
    """Return the public material of all certificates that this host has or should have.

    ``locations`` is the result of ``build_locations`` in ``certificates/inspection.py``.
    ``expected`` maps the name of each required certificate to its path without the extension.
    ``address`` is the node's address, and ``now`` is this host's time.

    The result has ``now``, and the readings of ``files``, ``kubeconfigs`` and ``ports``, each keyed
    by the name of the certificate.
    """
    paths = {**_find_certificate_files(locations), **expected}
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
    served = _probe_ports(ports, address, Path(locations["directory"]), find_listeners)
    return {"now": now, "files": files, "kubeconfigs": kubeconfigs, "ports": served}


# Certificate files


def _find_certificate_files(locations: Mapping[str, Any]) -> Dict[str, str]:
    """Find this host's ``.crt`` files, and return their paths without the extension.

    The key is the certificate's name, such as ``etcd-peer``, or its path if it has no known name.
    """
    paths = {
        purpose: path
        for purpose, path in locations["optional"].items()
        if Path(f"{path}.crt").exists()
    }
    for file in sorted(Path(locations["directory"]).rglob("*.crt")):
        path = str(file.with_suffix(""))
        if path not in paths.values():
            paths[locations["purposes"].get(path, path)] = path
    return paths


def _read_pair(path: str, derive_public_key: DerivePublicKey) -> Reading:
    """Read the certificate ``PATH.crt``, and the public key of the private key ``PATH.key``."""
    file = f"{path}.crt"
    try:
        content = Path(file).read_bytes()
    except FileNotFoundError:
        return {"path": file, "missing": True}
    except (OSError, ValueError) as error:
        return {"path": file, "error": str(error)}
    key = _read_public_key(Path(f"{path}.key").read_bytes, derive_public_key)
    return {"path": file, "certificates": _extract_certificates(content)[:1], "key": key}


def _read_public_key(
    read_private_key: Callable[[], bytes], derive_public_key: DerivePublicKey
) -> Reading:
    try:
        return {"public_key": derive_public_key(read_private_key().decode()).splitlines()}
    except FileNotFoundError:
        return {"missing": True}
    except (OSError, ValueError, TypeError):
        # Discard the error message: it could contain parts of the key.
        return {"error": "it is not a readable private key"}


def _extract_certificates(content: bytes) -> List[List[str]]:
    """Return the lines of each PEM certificate. The rest is dropped: it could be a private key."""
    return [_format_pem(body) for body in _PEM_CERTIFICATE.findall(content)]


def _format_pem(encoded: bytes) -> List[str]:
    text = b"".join(encoded.split()).decode("ascii", "replace")
    starts = range(0, len(text), PEM_LINE_LENGTH)
    lines = [text[start : start + PEM_LINE_LENGTH] for start in starts]
    return ["-----BEGIN CERTIFICATE-----", *lines, "-----END CERTIFICATE-----"]


# Kubeconfigs


def read_client_certificate(path: Path, context: Optional[str]) -> Optional[Reading]:
    """Read the client certificate of a kubeconfig's context, by default of the current one.

    Return None if the user authenticates in another way. Raise OSError if the kubeconfig cannot be
    read, and ValueError if it is malformed.
    """
    user, _cluster = _load_context(path, context)
    return _read_certificate_field(path, user, "client-certificate")


def _read_kubeconfig(path: Path, derive_public_key: DerivePublicKey) -> Reading:
    """Read the client certificate, its public key and the CAs of a kubeconfig's current context."""
    try:
        user, cluster = _load_context(path, None)
    except FileNotFoundError:
        return {"path": str(path), "missing": True}
    except (OSError, ValueError) as error:
        return {"path": str(path), "error": str(error)}

    def read_private_key() -> bytes:
        source = _read_field(path, user, "client-key")
        if source is None:
            raise FileNotFoundError(f"{path} has no client-key")
        return source[1]

    return {
        "path": str(path),
        "client-certificate": _read_certificate_field(path, user, "client-certificate"),
        "certificate-authority": _read_certificate_field(path, cluster, "certificate-authority"),
        "key": _read_public_key(read_private_key, derive_public_key),
    }


def _load_context(path: Path, context: Optional[str]) -> Tuple[Dict[str, Any], Dict[str, Any]]:
    """Return the ``user`` and ``cluster`` sections of a kubeconfig's context."""
    import yaml

    try:
        config = yaml.safe_load(path.read_text(encoding="utf-8"))
        contexts = _index_by_name(config["contexts"], "context")
        selected = contexts[context or config["current-context"]]
        users = _index_by_name(config["users"], "user")
        clusters = _index_by_name(config.get("clusters") or (), "cluster")
        return users[selected["user"]], clusters.get(selected.get("cluster", ""), {})
    except (yaml.YAMLError, AttributeError, KeyError, TypeError, ValueError):
        # The parser's message would quote a line of the file.
        raise ValueError("it is not a kubeconfig with a current user") from None


def _index_by_name(entries: Any, kind: str) -> Dict[str, Dict[str, Any]]:
    return {entry["name"]: dict(entry.get(kind) or {}) for entry in entries}


def _read_certificate_field(
    kubeconfig: Path, section: Mapping[str, Any], name: str
) -> Optional[Reading]:
    try:
        source = _read_field(kubeconfig, section, name)
    except ValueError as error:
        return {"error": str(error)}
    if source is None:
        return None
    path, content = source
    return {"path": str(path), "certificates": _extract_certificates(content)}


def _read_field(
    kubeconfig: Path, section: Mapping[str, Any], name: str
) -> Optional[Tuple[Path, bytes]]:
    """Return the file that holds a field's content, and that content, or None if it is unset.

    As in client-go, ``NAME-data`` takes precedence over the file that ``NAME`` refers to.
    """
    data = section.get(f"{name}-data")
    if data:
        try:
            return kubeconfig, base64.b64decode(data)
        except (ValueError, TypeError):
            raise ValueError(f"{name}-data is not base64") from None
    if not section.get(name):
        return None
    path = kubeconfig.parent / str(section[name])
    try:
        return path, path.read_bytes()
    except OSError as error:
        # Do not quote the path: it could be a key that was pasted into the wrong field.
        raise ValueError(f"the file in {name} cannot be opened: {error.strerror}") from None


# Ports


def fetch_served_certificate(
    address: str,
    port: int,
    client: Optional[Tuple[Path, Path]] = None,
    timeout: float = HANDSHAKE_TIMEOUT_S,
) -> List[str]:
    """Return the PEM lines of the certificate that a TLS port serves to clients of its address.

    API servers connect to kubelets by address too. ``client`` is the certificate and key to
    present, because etcd logs every client that has none. The server is not verified. May raise
    OSError.
    """
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    if client is not None and all(path.is_file() for path in client):
        context.load_cert_chain(*client)
    connection = socket.create_connection((address, port), timeout)
    with connection, context.wrap_socket(connection) as tls_connection:
        return _format_pem(base64.b64encode(tls_connection.getpeercert(binary_form=True) or b""))


def _probe_ports(
    ports: Mapping[str, int], node_address: str, pki_directory: Path, find_listeners: FindListeners
) -> Dict[str, Reading]:
    """Connect to these local ports in parallel, and return what each serves, by the same keys."""
    addresses: Dict[int, List[str]] = {}
    for address, port, _process in find_listeners(list(ports.values())):
        addresses.setdefault(port, []).append(_LOOPBACK_BY_WILDCARD.get(address, address))
    client = pki_directory / "etcd" / "healthcheck-client"
    client_files = (client.with_suffix(".crt"), client.with_suffix(".key"))

    def probe(port: int) -> Reading:
        host = _select_address(addresses.get(port, []), node_address)
        try:
            return {"port": port, "certificate": fetch_served_certificate(host, port, client_files)}
        except (OSError, ValueError) as error:
            return {"port": port, "error": str(error)}

    with ThreadPoolExecutor(max_workers=max(1, len(ports))) as pool:
        probes = {purpose: pool.submit(probe, port) for purpose, port in ports.items()}
        return {purpose: future.result() for purpose, future in probes.items()}


def _select_address(listening_addresses: List[str], node_address: str) -> str:
    """Return the address at which to connect to a local port, preferring the node's IP.

    Loopback is not always an option: MetalK8s's processes listen on the node's address only.
    """
    if not listening_addresses:
        return node_address or _IPV4_LOOPBACK
    if node_address in listening_addresses:
        return node_address
    return listening_addresses[0]
