"""Inspect the certificates of this host, and make its ports serve those that are on its disk.

A process that has read the old file and does not reload it does not use a renewed one.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Mapping
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Any

from metalk8s_expand.certificates import files as certificates_files
from metalk8s_expand.certificates import signing_policies, x509
from metalk8s_expand.certificates.expiry import KUBECONFIG, MASTER, find_stale_ports
from metalk8s_expand.certificates.files import (
    METALK8S_AUTHORITIES,
    METALK8S_CERTIFICATES,
    get_authority_purpose,
)
from metalk8s_expand.certificates.kubeconfig import load_credentials
from metalk8s_expand.certificates.x509 import Certificate
from metalk8s_expand.clients.clock import Clock, Wait, wait_until
from metalk8s_expand.errors import DeployError
from metalk8s_expand.remote import host_facts

# The address of a port that listens on every address, and where it is asked then.
ANY = {"0.0.0.0": "127.0.0.1", "::": "::1"}
# Only the kubelet does not reload its file for every client. A kubelet before 1.35 serves a new
# file to clients that connect by name, while API servers connect by address.
RESTARTED: Mapping[str, str] = {"kubelet-server": "kubelet"}
LOG = "journalctl --unit kubelet, and /var/log/pods on the node"

Entry = dict[str, Any]
Restart = Callable[[str], Any]


def inspect_certificates(
    expected: Mapping[str, str],
    address: str = "",
    directory: str = signing_policies.PKI,
    ports: Mapping[str, int] = signing_policies.PORTS,
    *,
    clock: Clock,
) -> dict[str, Entry]:
    """Return every expected or existing certificate by purpose, or by path without a known one.

    ``expected`` maps each purpose to a path without suffix. Each port is asked where it listens:
    the processes of MetalK8s listen on the node's address only. ``address`` is that address, for a
    port that does not listen. Kubeconfigs and MetalK8s's other certificates are found relative to
    ``directory``.
    """
    now = clock.now()
    etc = Path(directory).parent.parent
    paths = {**_existing(Path(directory), etc), **expected}
    entries = {purpose: _entry(path, now) for purpose, path in paths.items()}
    entries.update(_inspect_kubeconfigs(etc, entries.values(), now))
    places, asked = _listening(ports.values()), {}
    for purpose, port in ports.items():
        if "serial" in entries.get(purpose, {}):
            known = places.get(port) or [address or ANY["0.0.0.0"]]
            asked[purpose] = (address if address in known else known[0], port)
    with ThreadPoolExecutor(max_workers=max(1, len(asked))) as pool:
        answers = pool.map(lambda item: _served(item[0], item[1], Path(directory)), asked.values())
        for purpose, answer in zip(asked, answers, strict=True):
            entries[purpose]["served"] = answer
    return entries


def inspect_master_certificate(
    kubeconfig: str, context: str | None, clock: Clock
) -> dict[str, dict[str, Entry]]:
    """Return the certificate of this master's kubeconfig, unless the node itself reports it."""
    now = clock.now()
    try:
        loaded = load_credentials(kubeconfig, context).read_client_certificate()
    except FileNotFoundError:
        return {}
    except (OSError, ValueError) as error:
        return {MASTER: {KUBECONFIG: {"path": kubeconfig, "error": f"it cannot be read: {error}"}}}
    if loaded is None:
        return {}
    if loaded.path.startswith(f"{signing_policies.PKI}/"):
        return {}
    return {MASTER: {KUBECONFIG: {"path": loaded.path, **_described(loaded.certificate, now)}}}


def reload_certificates(
    look: Callable[[], Mapping[str, Entry]],
    restart: Restart,
    timeout: float,
    test: bool = False,
    *,
    clock: Clock,
) -> dict[str, Any]:
    """Restart the kubelet if necessary, and wait for processes that reload their certificate.

    Return the changes. Raises DeployError with the remaining problems after ``timeout`` seconds.
    """
    entries = look()
    stale = [
        unit
        for purpose, unit in RESTARTED.items()
        if purpose in entries and find_stale_ports({purpose: entries[purpose]})
    ]
    changes = dict.fromkeys(stale, "restarted")
    if test:
        return changes
    for unit in stale:
        restart(unit)
    wait_until(
        Wait(
            "every port to serve the certificate on the disk",
            timeout,
            interval=2,
            hint="read the log of the process that serves the port",
            log=LOG,
            error=DeployError,
        ),
        lambda: find_stale_ports(look()),
        clock,
    )
    return changes


def _listening(ports: Iterable[int]) -> dict[int, list[str]]:
    """Return the addresses where each of these ports answers on this host."""
    host = host_facts.InspectedHost({"ports": list(ports)})  # type: ignore[no-untyped-call]
    places: dict[int, list[str]] = {}
    for address, port, _ in host_facts.listeners(host):  # type: ignore[no-untyped-call]
        places.setdefault(port, []).append(ANY.get(address, address))
    return places


def _existing(directory: Path, etc: Path) -> dict[str, str]:
    purposes = {path: purpose for purpose, path in signing_policies.PATHS.items()}
    for name in signing_policies.AUTHORITIES:
        purposes[f"{signing_policies.PKI}/{name}"] = name
    paths = {}
    if Path(f"{signing_policies.SALT_API_PATH}.crt").exists():
        paths[signing_policies.SALT_API] = signing_policies.SALT_API_PATH
    others = {**METALK8S_CERTIFICATES, **METALK8S_AUTHORITIES}
    for purpose, name in others.items():
        if (etc / f"{name}.crt").exists():
            paths[purpose] = str(etc / name)
    for file in sorted(directory.rglob("*.crt")):
        path = file.with_suffix("")
        if str(path) in paths.values():
            continue
        expected = f"{signing_policies.PKI}/{path.relative_to(directory)}"
        paths[purposes.get(expected, str(path))] = str(path)
    return paths


def _entry(path: str, now: float) -> Entry:
    file = f"{path}.crt"
    try:
        certificate = x509.read_certificate(file)
    except FileNotFoundError:
        return {"path": file, "error": "it is missing"}
    except (OSError, ValueError) as error:
        return {"path": file, "error": f"it cannot be read: {error}"}
    key = _check_key(partial(x509.key_matches, f"{path}.key", certificate))
    return {"path": file, **_described(certificate, now), "key": key}


def _check_key(key_fits: Callable[[], bool]) -> str:
    try:
        return "fits" if key_fits() else "is another's"
    except FileNotFoundError:
        return "is missing"
    except (OSError, ValueError, TypeError):
        # The error text could contain parts of the key.
        return "cannot be read"


def _inspect_kubeconfigs(etc: Path, reported: Collection[Entry], now: float) -> dict[str, Entry]:
    """Return the certificates in this host's kubeconfigs that are not among ``reported``."""
    files = {entry["path"] for entry in reported}
    copies = {(entry["issuer"], entry["serial"]) for entry in reported if "serial" in entry}
    entries = {}
    for kubeconfig, name in certificates_files.KUBECONFIGS.items():
        for purpose, entry in _inspect_kubeconfig(kubeconfig, etc / name, now).items():
            # The standalone deployment's kubeconfigs refer to files; MetalK8s's embed a CA's copy.
            is_copy = "key" not in entry and (entry.get("issuer"), entry.get("serial")) in copies
            if entry["path"] not in files and not is_copy:
                entries[purpose] = entry
    return entries


def _inspect_kubeconfig(purpose: str, path: Path, now: float) -> dict[str, Entry]:
    try:
        credentials = load_credentials(path)
        client = credentials.read_client_certificate()
        authority = credentials.read_authority()
    except FileNotFoundError:
        return {}
    except (OSError, ValueError) as error:
        return {purpose: {"path": str(path), "error": f"it cannot be read: {error}"}}
    entries = {}
    if client:
        key = _check_key(partial(credentials.key_fits, client.certificate))
        entries[purpose] = {"path": client.path, **_described(client.certificate, now), "key": key}
    if authority:
        entry = {"path": authority.path, **_described(authority.certificate, now)}
        entries[get_authority_purpose(purpose)] = entry
    return entries


def _described(certificate: Certificate, now: float) -> Entry:
    return {
        "subject": certificate.subject,
        "issuer": certificate.issuer,
        "serial": certificate.serial,
        "not_before": x509.format_utc(certificate.not_before),
        "not_after": x509.format_utc(certificate.not_after),
        "seconds_left": round(certificate.not_after - now),
    }


def _served(place: str, port: int, directory: Path) -> Entry:
    own = directory / "etcd" / "healthcheck-client"
    try:
        certificate = x509.fetch_served_certificate(
            place, port, (own.with_suffix(".crt"), own.with_suffix(".key"))
        )
    except (OSError, ValueError) as error:
        return {"port": port, "error": str(error)}
    return {
        "port": port,
        "serial": certificate.serial,
        "not_after": x509.format_utc(certificate.not_after),
    }
