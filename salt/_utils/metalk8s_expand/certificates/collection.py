"""Read the certificates of many nodes from their minions in parallel, within a bounded time."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from metalk8s_expand.certificates import expiry
from metalk8s_expand.certificates.expiry import NodeCertificates
from metalk8s_expand.clients.salt import orchestration_result
from metalk8s_expand.clients.salt.minions import BATCH_SIZE, NO_KEY, NO_RESPONSE, Minions
from metalk8s_expand.errors import UnreachableError

FUNCTION = "metalk8s_expand_host.certificates"


def collect_certificates(
    minions: Minions, names: Sequence[str]
) -> dict[str, NodeCertificates | str]:
    """Return the answer of each node, or the reason why it gave none.

    Each thousand minions take about ten seconds when some are down.
    """
    answers: dict[str, NodeCertificates | str] = {}
    for start in range(0, len(names), BATCH_SIZE):
        chosen = names[start : start + BATCH_SIZE]
        try:
            replies = minions.ask(chosen, FUNCTION, [])
        except UnreachableError as error:
            return {**answers, **dict.fromkeys(names[start:], error.message)}
        accepted = minions.accepted(chosen)
        for name in chosen:
            answers[name] = _answer(name, replies.get(name), name in accepted)
    return answers


def summarize_expiry(answers: Mapping[str, NodeCertificates | str]) -> dict[str, dict[str, Any]]:
    """Return for each node the certificate that ends first, or why it is ``unknown``.

    The keys are ``first``, ``not_after`` and ``days_left``. A node of which only some certificates
    were read has those and ``unknown``.
    """
    return {name: _row(name, answer) for name, answer in answers.items()}


def _row(name: str, answer: NodeCertificates | str) -> dict[str, Any]:
    if isinstance(answer, str):
        return {"unknown": answer}
    row = expiry.find_first_to_expire(answer)
    if row is None:
        return {"unknown": "it has no readable certificate"}
    if unread := expiry.describe_unread(name, answer):
        row["unknown"] = "; ".join(unread)
    return row


def _answer(name: str, reply: Any, accepted: bool) -> NodeCertificates | str:
    if reply is None or reply is False:
        return NO_RESPONSE if accepted else NO_KEY
    if isinstance(reply, Mapping):
        problem = expiry.find_schema_error(reply)
        return f"its minion's answer cannot be used: {problem}" if problem else reply
    words = orchestration_result.summarize_return(reply) or "nothing"
    if "is not available" in words:
        return (
            f"its minion has an older library: salt {name} saltutil.sync_all"
            " saltenv=metalk8s-VERSION"
        )
    return f"its minion answers: {words}"
