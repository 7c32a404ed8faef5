"""Inspect this host's certificates, and make its ports serve the renewed ones."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

from metalk8s_expand.cluster.certificates import signing_policies as policies
from metalk8s_expand.cluster.certificates import x509
from metalk8s_expand.cluster.certificates.expiry import (
    CertificateEntry,
    NodeCertificates,
    find_port_problems,
)
from metalk8s_expand.platform.clock import Clock, Wait, wait_until
from metalk8s_expand.platform.errors import DeployError
from metalk8s_expand.platform.messages import Command, Hint, Notice
from metalk8s_expand.platform.remote import host_facts, read_certificates

KUBELET_SERVER = "kubelet-server"


def build_locations(
    directory: str = policies.PKI, ports: Mapping[str, int] = policies.PORTS
) -> dict[str, Any]:
    """Return the ``locations`` that ``read_certificates.read_material`` takes."""
    pki = Path(directory)
    etc = pki.parent.parent
    purposes = {str(pki / name): name for name in policies.AUTHORITIES}
    for purpose, path in policies.PATHS.items():
        if Path(path).is_relative_to(policies.PKI):
            purposes[str(pki / Path(path).relative_to(policies.PKI))] = purpose
    of_addons = {**policies.METALK8S_CERTIFICATES, **policies.METALK8S_AUTHORITIES}
    optional = {purpose: str(etc / name) for purpose, name in of_addons.items()}
    return {
        "directory": directory,
        "purposes": purposes,
        "optional": {policies.SALT_API: policies.SALT_API_PATH, **optional},
        "kubeconfigs": {purpose: str(etc / name) for purpose, name in policies.KUBECONFIGS.items()},
        "ports": dict(ports),
    }


def inspect_certificates(
    expected: Mapping[str, str],
    address: str = "",
    directory: str = policies.PKI,
    ports: Mapping[str, int] = policies.PORTS,
    *,
    clock: Clock,
) -> dict[str, CertificateEntry]:
    """Return the certificates that this host has or should have, by purpose or else by path."""
    material = read_certificates.read_material(
        build_locations(directory, ports),
        expected,
        address,
        clock.now(),
        x509.derive_public_key,
        host_facts.find_listeners,
    )
    return x509.interpret_material(material)


def inspect_master_certificate(
    kubeconfig: str, context: str | None, clock: Clock
) -> CertificateEntry | None:
    """Return the client certificate of the Salt master's kubeconfig, if it has its own."""
    try:
        reading = read_certificates.read_client_certificate(Path(kubeconfig), context)
        entry = x509.interpret_client_certificate(reading, clock.now()) if reading else None
    except FileNotFoundError:
        return None
    except (OSError, ValueError) as error:
        return x509.build_unreadable_entry(kubeconfig, error)
    # The minion on the master's node reports the files in the PKI directory.
    return None if entry and entry["path"].startswith(f"{policies.PKI}/") else entry


def reload_certificates(
    inspect: Callable[[], NodeCertificates],
    restart: Callable[[str], object],
    timeout: float,
    test: bool = False,
    *,
    clock: Clock,
) -> dict[str, str]:
    """Wait until every port serves its current certificate, and return the state's ``changes``.

    Only the kubelet needs a restart: before 1.35, it serves a new certificate only to clients that
    connect by name, but API servers connect by address. The other programs reload the file.
    """
    is_stale = bool(find_port_problems(KUBELET_SERVER, inspect().get(KUBELET_SERVER, {})))
    changes = {"kubelet": "restarted"} if is_stale else {}
    if test:
        return changes
    if is_stale:
        restart("kubelet")

    def check_ports() -> list[Notice]:
        entries = inspect()
        return [each for name in entries for each in find_port_problems(name, entries[name])]

    wait = Wait(
        "every port to serve the certificate on the disk",
        timeout,
        interval=2,
        hint="read the log of the process that serves the port",
        log=Hint(Command("journalctl --unit kubelet"), ", and /var/log/pods on the node"),
        error=DeployError,
        code="certificate-not-served",
    )
    wait_until(wait, check_ports, clock)
    return changes
