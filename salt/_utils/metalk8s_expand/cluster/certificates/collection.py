"""Collect the certificates of many nodes on the master. A minion can return anything."""

from __future__ import annotations

import logging
from collections.abc import Mapping
from typing import Any

from metalk8s_expand.cluster.certificates import signing_policies, x509
from metalk8s_expand.cluster.certificates.expiry import (
    KUBECONFIG,
    MASTER,
    CertificateEntry,
    CertificatesByNode,
    NodeCertificates,
    format_sync_command,
)
from metalk8s_expand.platform.errors import UnreachableError
from metalk8s_expand.platform.messages import Hint, Text
from metalk8s_expand.platform.parsing.schema import derive_schema, find_schema_error
from metalk8s_expand.platform.salt import orchestration_result
from metalk8s_expand.platform.salt.minions import BATCH_SIZE, Minions, Silence
from metalk8s_expand.platform.sanitize import sanitize_json

log = logging.getLogger(__name__)

FUNCTION = "metalk8s_expand_host.certificates"
_SCHEMA = derive_schema(CertificateEntry)
# Every node has a kubelet, so a response without its certificate must not pass for a good one.
_NO_KUBELET = CertificateEntry(
    path="/etc/kubernetes/kubelet.conf",
    error="the minion finds no client certificate there; if it has one, sync the minion's modules",
)


def collect_certificates(
    minions: Minions, saltenvs: Mapping[str, str | None], master: CertificateEntry | None = None
) -> CertificatesByNode:
    """Query the nodes in ``saltenvs``. Each batch with a silent minion takes about ten seconds.

    ``master`` is the Salt master's client certificate, which is added unless a node reports it.
    """
    names, accepted = list(saltenvs), minions.accepted(saltenvs)
    results: dict[str, NodeCertificates | Text] = {}
    for start in range(0, len(names), BATCH_SIZE):
        batch = names[start : start + BATCH_SIZE]
        try:
            responses = minions.run_job(batch, FUNCTION, [])
        except UnreachableError as error:
            # The other batches would wait for the master in vain.
            results |= dict.fromkeys(names[start:], error.message)
            break
        for name in batch:
            response = responses.get(name)
            if response is None or response is False:
                results[name] = Silence.NO_RESPONSE if name in accepted else Silence.NO_KEY
            elif isinstance(response, Mapping):
                results[name] = _parse_entries(name, response)
            else:
                results[name] = _explain_failure(name, response, saltenvs[name])
    if master and not _is_reported(master, results):
        results[MASTER] = {KUBECONFIG: master}
    return results


def _explain_failure(name: str, response: object, saltenv: str | None) -> Text:
    summary = orchestration_result.summarize_return(response) or "nothing"
    if "is not available" in summary:
        return Hint("its minion lacks our modules; sync them: ", format_sync_command(name, saltenv))
    return f"its minion returned: {summary}"


def _parse_entries(name: str, response: Mapping[str, Any]) -> NodeCertificates | Text:
    if list(response) == [x509.RESPONSE_KEY]:
        try:
            # Parsing yields new text from the host, such as the subjects.
            response = sanitize_json(x509.interpret_material(response[x509.RESPONSE_KEY]))
        except Exception as error:
            # Malformed material can raise any error, which must only affect this node.
            log.debug("Cannot interpret the certificates of %s: %r", name, error)
            return "its minion returned an invalid response: its certificates are malformed"
    for purpose, entry in response.items():
        if mistake := _find_format_error(purpose, entry):
            return f"its minion returned an invalid response: {mistake}"
    if "kubelet-client" in response:
        return response
    return {signing_policies.KUBELET_KUBECONFIG: _NO_KUBELET, **response}


def _find_format_error(purpose: str, entry: Any) -> str | None:
    if mistake := find_schema_error(entry, _SCHEMA, purpose):
        return mistake
    if entry is None or None in entry.values():
        return f"{purpose} has no value"
    required = {"path"}
    if "seconds_left" in entry or "error" not in entry:
        required |= {"not_after", "seconds_left"}
    if "served" in entry:
        required.add("serial")
        served = entry["served"]
        keys = ("port", "error") if "error" in served else ("port", "serial", "not_after")
        if any(served.get(key) is None for key in keys):
            return f"{purpose}:served is not complete"
    missing = sorted(required - entry.keys())
    return f"{purpose} has no {missing[0]}" if missing else None


def _is_reported(entry: CertificateEntry, by_node: CertificatesByNode) -> bool:
    return "serial" in entry and any(
        certificates.get(purpose, {}).get("serial") == entry["serial"]
        for certificates in by_node.values()
        if isinstance(certificates, Mapping)
        for purpose in signing_policies.KUBECONFIGS
    )
