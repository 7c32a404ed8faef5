"""Inspect this host's certificates, and restart the kubelet if it still serves an old one.

Renewing a file is not enough: a process keeps using the old certificate until it reloads the file.

Certificates are keyed by "purpose", a name such as ``kubelet-server`` or ``admin.conf``.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Collection, Iterable, Mapping
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

from metalk8s_expand.certificates import files, signing_policies, x509
from metalk8s_expand.certificates.entries import CertificateEntry, KeyStatus, ServedCertificate
from metalk8s_expand.certificates.expiry import (
    KUBECONFIG,
    MASTER,
    NodeCertificates,
    find_stale_ports,
)
from metalk8s_expand.certificates.kubeconfig import load_credentials
from metalk8s_expand.certificates.x509 import Certificate
from metalk8s_expand.clients.clock import Clock, Wait, wait_until
from metalk8s_expand.errors import DeployError
from metalk8s_expand.remote import host_facts

log = logging.getLogger(__name__)

_IPV4_LOOPBACK = "127.0.0.1"
# Where to connect to a port that listens on a wildcard address.
_LOOPBACK_BY_WILDCARD = {"0.0.0.0": _IPV4_LOOPBACK, "::": "::1"}
# The systemd units that need a restart to serve a renewed certificate, by purpose. All other
# processes reload the file. Before 1.35, the kubelet serves the new certificate only to clients
# that connect by name, but API servers connect by address.
_UNITS_TO_RESTART: Mapping[str, str] = {"kubelet-server": "kubelet"}
_LOG_LOCATION = "journalctl --unit kubelet, and /var/log/pods on the node"


def inspect_certificates(
    expected: Mapping[str, str],
    address: str = "",
    directory: str = signing_policies.PKI,
    ports: Mapping[str, int] = signing_policies.PORTS,
    *,
    clock: Clock,
) -> dict[str, CertificateEntry]:
    """Return the details of all certificates that this host has or should have.

    The result is keyed by purpose, a name such as ``kubelet-server``, or by path for a certificate
    that has no known name. For server certificates, this also connects to the local TLS port to
    see which certificate it serves.

    ``expected`` maps each purpose to a path without the file extension. ``address`` is the node's
    address. ``directory`` is the PKI directory; kubeconfigs and MetalK8s's other certificates are
    located relative to it. ``ports`` maps a purpose to the port that serves the certificate.
    """
    now = clock.now()
    pki_directory = Path(directory)
    etc_directory = pki_directory.parent.parent
    paths = {**_find_certificate_files(pki_directory, etc_directory), **expected}
    entries = {purpose: _inspect_file(path, now) for purpose, path in paths.items()}
    entries.update(_inspect_kubeconfigs(etc_directory, entries.values(), now))

    listening_addresses = _find_listening_addresses(ports.values())
    with ThreadPoolExecutor(max_workers=max(1, len(ports))) as pool:
        probes = {}
        for purpose, port in ports.items():
            if purpose in entries and "serial" in entries[purpose]:
                host = _select_address(listening_addresses.get(port, []), address)
                probes[purpose] = pool.submit(_probe_port, host, port, pki_directory)
        for purpose, probe in probes.items():
            entries[purpose]["served"] = probe.result()
    log.debug("Inspected %d certificates and %d ports", len(entries), len(probes))
    return entries


def inspect_master_certificate(
    kubeconfig: str, context: str | None, clock: Clock
) -> dict[str, dict[str, CertificateEntry]]:
    """Return the details of the client certificate in the Salt master's kubeconfig.

    The result has the form ``{MASTER: {KUBECONFIG: entry}}``, so that it can be merged with the
    certificates of the nodes. It is empty if there is no such certificate, or if the file is in
    ``/etc/kubernetes/pki``, whose certificates the minion on the master's node already reports.
    """
    now = clock.now()
    try:
        stored = load_credentials(kubeconfig, context).read_client_certificate()
    except FileNotFoundError:
        return {}
    except (OSError, ValueError) as error:
        return {MASTER: {KUBECONFIG: _build_unreadable_entry(kubeconfig, error)}}
    if stored is None or stored.path.startswith(f"{signing_policies.PKI}/"):
        return {}
    return {MASTER: {KUBECONFIG: _build_entry(stored.path, stored.certificate, now)}}


def reload_certificates(
    inspect: Callable[[], NodeCertificates],
    restart: Callable[[str], object],
    timeout: float,
    test: bool = False,
    *,
    clock: Clock,
) -> dict[str, str]:
    """Restart the kubelet if necessary, then wait until every port serves its current certificate.

    ``inspect`` returns the host's certificates, and ``restart`` restarts a systemd unit. Return the
    ``changes`` for the Salt state; with ``test``, do nothing else. Raise DeployError with the
    remaining problems after ``timeout`` seconds.
    """
    entries = inspect()
    stale_units = [
        unit
        for purpose, unit in _UNITS_TO_RESTART.items()
        if purpose in entries and find_stale_ports({purpose: entries[purpose]})
    ]
    changes = dict.fromkeys(stale_units, "restarted")
    if test:
        return changes

    for unit in stale_units:
        log.debug("Restarting %s, which does not serve the certificate on disk", unit)
        restart(unit)
    wait = Wait(
        "every port to serve the certificate on the disk",
        timeout,
        interval=2,
        hint="read the log of the process that serves the port",
        log=_LOG_LOCATION,
        error=DeployError,
        code="certificate-not-served",
    )
    wait_until(wait, lambda: find_stale_ports(inspect()), clock)
    return changes


def _find_certificate_files(pki_directory: Path, etc_directory: Path) -> dict[str, str]:
    """Find this host's ``.crt`` files, and return their paths without the extension.

    The key is the certificate's name, such as ``etcd-peer``, or its path if it has no known name.
    """
    paths = {}
    if Path(f"{signing_policies.SALT_API_PATH}.crt").exists():
        paths[signing_policies.SALT_API] = signing_policies.SALT_API_PATH
    for purpose, name in {**files.METALK8S_CERTIFICATES, **files.METALK8S_AUTHORITIES}.items():
        if (etc_directory / f"{name}.crt").exists():
            paths[purpose] = str(etc_directory / name)

    purpose_by_path = {path: purpose for purpose, path in signing_policies.PATHS.items()}
    for name in signing_policies.AUTHORITIES:
        purpose_by_path[f"{signing_policies.PKI}/{name}"] = name
    for file in sorted(pki_directory.rglob("*.crt")):
        path = file.with_suffix("")
        if str(path) in paths.values():
            continue
        standard_path = f"{signing_policies.PKI}/{path.relative_to(pki_directory)}"
        purpose = purpose_by_path.get(standard_path, str(path))
        paths[purpose] = str(path)
    return paths


def _inspect_file(path: str, now: float) -> CertificateEntry:
    """Inspect the certificate ``PATH.crt`` and its private key ``PATH.key``."""
    file = f"{path}.crt"
    try:
        certificate = x509.read_certificate(file)
    except FileNotFoundError:
        return {"path": file, "error": "it is missing"}
    except (OSError, ValueError) as error:
        return _build_unreadable_entry(file, error)
    entry = _build_entry(file, certificate, now)
    entry["key"] = _check_key(partial(x509.key_matches, f"{path}.key", certificate)).value
    return entry


def _check_key(key_matches: Callable[[], bool]) -> KeyStatus:
    try:
        return KeyStatus.MATCHES if key_matches() else KeyStatus.MISMATCH
    except FileNotFoundError:
        return KeyStatus.MISSING
    except (OSError, ValueError, TypeError):
        # Discard the error message: it could contain parts of the key.
        return KeyStatus.UNREADABLE


def _inspect_kubeconfigs(
    etc_directory: Path, reported: Collection[CertificateEntry], now: float
) -> dict[str, CertificateEntry]:
    """Return the certificates in this host's kubeconfigs, except those already ``reported``."""
    reported_paths = {entry["path"] for entry in reported}
    reported_ids = {(entry["issuer"], entry["serial"]) for entry in reported if "serial" in entry}
    entries = {}
    for kubeconfig_purpose, name in files.KUBECONFIGS.items():
        kubeconfig_entries = _inspect_kubeconfig(kubeconfig_purpose, etc_directory / name, now)
        for purpose, entry in kubeconfig_entries.items():
            # On a node deployed without MetalK8s, kubeconfigs refer to files in the PKI directory.
            if entry["path"] in reported_paths:
                continue
            # MetalK8s's kubeconfigs embed a copy of the CA certificate.
            if "key" not in entry and (entry.get("issuer"), entry.get("serial")) in reported_ids:
                continue
            entries[purpose] = entry
    return entries


def _inspect_kubeconfig(purpose: str, path: Path, now: float) -> dict[str, CertificateEntry]:
    """Return the client and CA certificates of a kubeconfig, or nothing if it does not exist.

    ``purpose`` is the name under which the client certificate is reported, such as ``admin.conf``.
    The CA certificate is then reported as ``admin.conf:ca``.
    """
    try:
        credentials = load_credentials(path)
        client = credentials.read_client_certificate()
        authority = credentials.read_authority()
    except FileNotFoundError:
        return {}
    except (OSError, ValueError) as error:
        return {purpose: _build_unreadable_entry(str(path), error)}

    entries = {}
    if client:
        key_status = _check_key(partial(credentials.key_matches, client.certificate))
        entries[purpose] = _build_entry(client.path, client.certificate, now)
        entries[purpose]["key"] = key_status.value
    if authority:
        authority_purpose = files.get_authority_purpose(purpose)
        entries[authority_purpose] = _build_entry(authority.path, authority.certificate, now)
    return entries


def _build_entry(path: str, certificate: Certificate, now: float) -> CertificateEntry:
    return {
        "path": path,
        "subject": certificate.subject,
        "issuer": certificate.issuer,
        "serial": certificate.serial,
        "not_before": x509.format_utc(certificate.not_before),
        "not_after": x509.format_utc(certificate.not_after),
        "seconds_left": round(certificate.not_after - now),
    }


def _build_unreadable_entry(path: str, error: Exception) -> CertificateEntry:
    return {"path": path, "error": f"it cannot be read: {error}"}


def _find_listening_addresses(ports: Iterable[int]) -> dict[int, list[str]]:
    """Return the addresses at which this host accepts connections, for each of these ports."""
    # This reuses the script for remote hosts, which has no type annotations.
    host = host_facts.InspectedHost({"ports": list(ports)})  # type: ignore[no-untyped-call]
    addresses: dict[int, list[str]] = {}
    for address, port, _ in host_facts.list_listeners(host):  # type: ignore[no-untyped-call]
        addresses.setdefault(port, []).append(_LOOPBACK_BY_WILDCARD.get(address, address))
    return addresses


def _select_address(listening_addresses: list[str], node_address: str) -> str:
    """Return the address at which to connect to a local port, preferring the node's IP.

    Loopback is not always an option: MetalK8s's processes listen on the node's address only.
    """
    if not listening_addresses:
        return node_address or _IPV4_LOOPBACK
    if node_address in listening_addresses:
        return node_address
    return listening_addresses[0]


def _probe_port(address: str, port: int, pki_directory: Path) -> ServedCertificate:
    """Return the serial number and expiry of the certificate that a port serves, or the error."""
    client = pki_directory / "etcd" / "healthcheck-client"
    client_files = (client.with_suffix(".crt"), client.with_suffix(".key"))
    try:
        certificate = x509.fetch_served_certificate(address, port, client_files)
    except (OSError, ValueError) as error:
        return {"port": port, "error": str(error)}
    return {
        "port": port,
        "serial": certificate.serial,
        "not_after": x509.format_utc(certificate.not_after),
    }
