"""Query the minions of many nodes for their certificates, in parallel and with a timeout."""

from __future__ import annotations

import logging
from collections.abc import Mapping, Sequence

from metalk8s_expand.cluster.certificates import expiry, x509
from metalk8s_expand.cluster.certificates.expiry import (
    NodeCertificates,
    SaltenvsByNode,
    find_format_error,
)
from metalk8s_expand.platform.errors import UnreachableError
from metalk8s_expand.platform.messages import Hint, Text
from metalk8s_expand.platform.salt import orchestration_result
from metalk8s_expand.platform.salt.minions import BATCH_SIZE, Minions, Silence
from metalk8s_expand.platform.sanitize import sanitize_json

log = logging.getLogger(__name__)

FUNCTION = "metalk8s_expand_host.certificates"


def collect_certificates(
    minions: Minions, names: Sequence[str], saltenvs: SaltenvsByNode
) -> dict[str, NodeCertificates | Text]:
    """Return the certificates of each node, or the reason why they are unknown.

    If some minions are down, this takes about ten seconds per thousand nodes.
    """
    log.debug("Requesting the certificates of %d nodes", len(names))
    results: dict[str, NodeCertificates | Text] = {}
    for start in range(0, len(names), BATCH_SIZE):
        batch = names[start : start + BATCH_SIZE]
        try:
            responses = minions.run_job(batch, FUNCTION, [])
        except UnreachableError as error:
            remaining = names[start:]
            log.debug("Skipping the certificates of %d nodes: %s", len(remaining), error.message)
            results.update(dict.fromkeys(remaining, error.message))
            break
        accepted = minions.accepted(batch)
        for name in batch:
            results[name] = _parse_response(name, responses.get(name), name in accepted, saltenvs)
    return results


def _parse_response(
    name: str, response: object, has_accepted_key: bool, saltenvs: SaltenvsByNode
) -> NodeCertificates | Text:
    """Return the certificates in a minion's response, or why it contains none."""
    if response is None or response is False:
        return Silence.NO_RESPONSE if has_accepted_key else Silence.NO_KEY
    if isinstance(response, Mapping) and list(response) == [x509.RESPONSE_KEY]:
        try:
            # Parsing yields new text from the host, such as the subjects of its certificates.
            response = sanitize_json(x509.interpret_material(response[x509.RESPONSE_KEY]))
        except Exception as error:
            # A minion can return anything, and the certificate parser has errors of its own. One
            # malformed response must not abort the check of the other nodes.
            log.debug("Cannot interpret the certificates of %s: %r", name, error)
            return "its minion returned an invalid response: its certificates are malformed"
    if isinstance(response, Mapping):
        if problem := find_format_error(response):
            return f"its minion returned an invalid response: {problem}"
        return response
    summary = orchestration_result.summarize_return(response) or "nothing"
    if "is not available" in summary:
        command = expiry.format_sync_command(name, saltenvs.get(name))
        return Hint("its minion has an older library; update it: ", command)
    return f"its minion returned: {summary}"
