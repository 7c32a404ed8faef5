"""Inspect this host's certificates, and restart the kubelet if it still serves an old one.

Renewing a file is not enough: a process keeps using the old certificate until it reloads the file.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import TypedDict

from metalk8s_expand.cluster.certificates import signing_policies, x509
from metalk8s_expand.cluster.certificates.expiry import (
    KUBECONFIG,
    MASTER,
    CertificateEntry,
    NodeCertificates,
    find_stale_ports,
)
from metalk8s_expand.platform.clock import Clock, Wait, wait_until
from metalk8s_expand.platform.errors import DeployError
from metalk8s_expand.platform.messages import Command, Hint
from metalk8s_expand.platform.remote import host_facts, read_certificates

log = logging.getLogger(__name__)

# The systemd units that need a restart to serve a renewed certificate, by purpose. All other
# processes reload the file. Before 1.35, the kubelet serves the new certificate only to clients
# that connect by name, but API servers connect by address.
_UNITS_TO_RESTART: Mapping[str, str] = {"kubelet-server": "kubelet"}
_LOG_LOCATION = Hint(Command("journalctl --unit kubelet"), ", and /var/log/pods on the node")


class Locations(TypedDict):
    """Where a host keeps and serves certificates. Certificate paths have no file extension."""

    # The PKI directory. Every certificate below it is reported.
    directory: str
    # The purposes of the known certificates in that directory, by path.
    purposes: dict[str, str]
    # The paths of the certificates that only some hosts have, by purpose.
    optional: dict[str, str]
    # The paths of the kubeconfigs, by the purpose of their client certificate.
    kubeconfigs: dict[str, str]
    # The ports that serve certificates, by purpose.
    ports: dict[str, int]


def build_locations(
    directory: str = signing_policies.PKI, ports: Mapping[str, int] = signing_policies.PORTS
) -> Locations:
    pki_directory = Path(directory)
    etc_directory = pki_directory.parent.parent
    purposes = {
        str(pki_directory / Path(path).relative_to(signing_policies.PKI)): purpose
        for purpose, path in signing_policies.PATHS.items()
        if Path(path).is_relative_to(signing_policies.PKI)
    }
    purposes.update({str(pki_directory / name): name for name in signing_policies.AUTHORITIES})
    optional = {signing_policies.SALT_API: signing_policies.SALT_API_PATH}
    for purpose, name in {
        **signing_policies.METALK8S_CERTIFICATES,
        **signing_policies.METALK8S_AUTHORITIES,
    }.items():
        optional[purpose] = str(etc_directory / name)
    return Locations(
        directory=directory,
        purposes=purposes,
        optional=optional,
        kubeconfigs={
            purpose: str(etc_directory / name)
            for purpose, name in signing_policies.KUBECONFIGS.items()
        },
        ports=dict(ports),
    )


def inspect_certificates(
    expected: Mapping[str, str],
    address: str = "",
    directory: str = signing_policies.PKI,
    ports: Mapping[str, int] = signing_policies.PORTS,
    *,
    clock: Clock,
) -> dict[str, CertificateEntry]:
    """Return all certificates that this host has or should have, by purpose or else by path.

    ``expected`` maps each purpose to a path without the file extension. This also connects to
    ``ports`` at the node's ``address``, to see which certificates they serve.
    """
    public_material = read_certificates.read_material(
        build_locations(directory, ports),
        expected,
        address,
        clock.now(),
        x509.derive_public_key,
        host_facts.find_listeners,
    )
    entries = x509.interpret_material(public_material)
    log.debug("Inspected %d certificates and %d ports", len(entries), len(public_material["ports"]))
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
        reading = read_certificates.read_client_certificate(Path(kubeconfig), context)
        entry = x509.interpret_client_certificate(reading, now) if reading else None
    except FileNotFoundError:
        return {}
    except (OSError, ValueError) as error:
        return {MASTER: {KUBECONFIG: x509.build_unreadable_entry(kubeconfig, error)}}
    if entry is None or entry["path"].startswith(f"{signing_policies.PKI}/"):
        return {}
    return {MASTER: {KUBECONFIG: entry}}


def reload_certificates(
    inspect: Callable[[], NodeCertificates],
    restart: Callable[[str], object],
    timeout: float,
    test: bool = False,
    *,
    clock: Clock,
) -> dict[str, str]:
    """Restart the kubelet if necessary, then wait until every port serves its current certificate.

    Return the ``changes`` for the Salt state; with ``test``, do nothing else.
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
