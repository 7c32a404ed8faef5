"""Evaluate the certificates that nodes report: the first to expire, problems, and renewals.

An answer maps each purpose to the entry that ``metalk8s_expand_host.certificates`` returns. For a
node without an answer, a string gives the reason: an unknown state is a problem.
"""

from __future__ import annotations

import json
import shlex
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import Any

from metalk8s_expand.certificates import files, signing_policies
from metalk8s_expand.certificates.files import (
    KUBELET_KUBECONFIG,
    METALK8S_AUTHORITIES,
    METALK8S_CERTIFICATES,
    METALK8S_KUBECONFIGS,
    get_authority_purpose,
)
from metalk8s_expand.clients.salt.saltenv import METALK8S_RENEWAL, RENEWAL
from metalk8s_expand.documentation import locate_document
from metalk8s_expand.parsing import scalars
from metalk8s_expand.parsing import schema as parsing_schema
from metalk8s_expand.parsing.reader import Reader
from metalk8s_expand.parsing.schema import Schema

# The shapes of an entry of ``metalk8s_expand_host.certificates``, with and without an error.
SERVED: Schema = {"port": int, "error?": str, "serial?": str, "not_after?": str}
UNREADABLE: Schema = {"path": str, "error": str, "served?": SERVED}
READABLE: Schema = {
    "path": str,
    "not_after": str,
    "seconds_left": float,
    "serial?": str,
    "key?": str,
    "error?": str,
    "served?": SERVED,
}

Entry = Mapping[str, Any]
NodeCertificates = Mapping[str, Entry]
CertificatesByNode = Mapping[str, "NodeCertificates | str"]

# Names for the master's kubeconfig if its certificate is not one of the nodes'; no node can have
# the name of MASTER.
KUBECONFIG = "kubeconfig"
MASTER = "(this master)"
AUTHORITIES = {
    *signing_policies.AUTHORITIES,
    *METALK8S_AUTHORITIES,
    *map(get_authority_purpose, files.KUBECONFIGS),
}
KUBECONFIGS = {KUBECONFIG, *files.KUBECONFIGS}
# The directory may also contain old copies and certificates of other programs.
PURPOSES = {
    signing_policies.SALT_API,
    *signing_policies.PATHS,
    *METALK8S_CERTIFICATES,
    *AUTHORITIES,
    *KUBECONFIGS,
}
# Every deployed node has one of these, depending on who deployed it.
KUBELET_CLIENT = ("kubelet-client", KUBELET_KUBECONFIG)
DAY = 86_400
MAX_DAYS = 3_650
# MetalK8s renews these kubeconfigs with its own certificates.
RENEWED_KUBECONFIGS = {f"/etc/{name}" for name in METALK8S_KUBECONFIGS.values()}


@dataclass(frozen=True)
class Renewal:
    """How certificates of this cluster are renewed: by MetalK8s's states or this project's.

    ``master`` is the node of the Salt master.
    """

    saltenv: str = "metalk8s-VERSION"
    of_metalk8s: bool = False
    master: str = "BOOTSTRAP"

    def remedy(self, node: str, purpose: str, path: str) -> str:
        """Return the command that renews a certificate, or the page that describes how."""
        if purpose in AUTHORITIES:
            place = (
                "MetalK8s's documentation"
                if self.of_metalk8s
                else locate_document("docs/standalone.md")
            )
            return f"see {place}"
        if purpose in KUBECONFIGS and not (self.of_metalk8s and path in RENEWED_KUBECONFIGS):
            return f"see {locate_document('docs/security.md')}"
        sls, pillar = RENEWAL, ""
        if self.of_metalk8s:
            target = self.master if node == MASTER else node
            chosen = {"orchestrate": {"target": target, "certificates": [path]}}
            sls, pillar = METALK8S_RENEWAL, f" pillar={shlex.quote(json.dumps(chosen))}"
        return f"renew it: salt-run state.orchestrate {sls} saltenv={self.saltenv}{pillar}"


@dataclass(frozen=True)
class Limits:
    """Days until expiry: fewer than ``error`` is a problem, fewer than ``warning`` a warning."""

    error: int = 7
    warning: int = 30


def parse_limits(reader: Reader) -> Limits:
    """Return the limits in the mapping ``certificates``; the reader notes its problems."""
    plain = Limits()
    days = scalars.integer(0, MAX_DAYS)
    error = reader.take("error_days", days, plain.error)
    warning = reader.take("warning_days", days, plain.warning)
    if warning < error:
        remedy = f"write at least {error}, the value of error_days"
        reader.note(reader.at("warning_days"), warning, "is smaller than error_days", remedy)
    reader.finish()
    return Limits(error, warning)


def find_schema_error(answer: Mapping[str, Any]) -> str:
    """Return why the answer of a minion cannot be used, or an empty text.

    A minion can return anything. What it says must not end the check of the other nodes.
    """
    for purpose, entry in answer.items():
        # The readers take an entry with an end for a whole one, also beside an error.
        unread = isinstance(entry, Mapping) and "error" in entry and "seconds_left" not in entry
        problem = parsing_schema.find_schema_error(
            entry, UNREADABLE if unread else READABLE, purpose
        )
        if problem:
            return problem
        if entry is None or None in entry.values():
            return f"{purpose} has no value"
        if "served" in entry:
            served = entry["served"]
            keys = ("error",) if "error" in served else ("port", "serial", "not_after")
            if "serial" not in entry or any(served.get(key) is None for key in keys):
                return f"{purpose}:served is not complete"
    return ""


def find_first_to_expire(answer: NodeCertificates) -> dict[str, Any] | None:
    """Return the certificate of known purpose, CAs included, that expires first.

    Return None if no certificate could be read.
    """
    ending = [
        (entry["seconds_left"], purpose)
        for purpose, entry in answer.items()
        if purpose in PURPOSES and "seconds_left" in entry
    ]
    if not ending:
        return None
    seconds, purpose = min(ending)
    return {
        "first": purpose,
        "not_after": answer[purpose]["not_after"],
        "days_left": round(seconds / DAY, 2),
    }


def describe_unread(node: str, answer: NodeCertificates) -> list[str]:
    """Return why the certificate that expires first may not be among those that were read."""
    reasons = [
        f"{entry['path']}: {entry['error']}"
        for purpose, entry in answer.items()
        if purpose in PURPOSES and "error" in entry
    ]
    return reasons + _describe_missing_kubelet(node, answer)


def _describe_missing_kubelet(
    node: str, answer: NodeCertificates, saltenv: str = Renewal.saltenv
) -> list[str]:
    if node == MASTER or any(purpose in answer for purpose in KUBELET_CLIENT):
        return []
    # An earlier release of the minion's library does not read kubeconfigs.
    return [
        "its minion reports no client certificate of the kubelet; if /etc/kubernetes/kubelet.conf"
        f" exists, update the minion's library: salt {node} saltutil.sync_all"
        f" saltenv={saltenv}"
    ]


def _skip_repeated_master(answers: CertificatesByNode) -> CertificatesByNode:
    """Return the answers without the master's if its node reports the same kubeconfig."""
    master = answers.get(MASTER)
    if not isinstance(master, Mapping) or "serial" not in master.get(KUBECONFIG, {}):
        return answers
    serial = master[KUBECONFIG]["serial"]
    is_repeated = any(
        answer.get(purpose, {}).get("serial") == serial
        for answer in answers.values()
        if not isinstance(answer, str)
        for purpose in files.KUBECONFIGS
    )
    return {node: answer for node, answer in answers.items() if node != MASTER or not is_repeated}


def find_problems(
    answers: CertificatesByNode, limits: Limits, renewal: Renewal = Renewal()
) -> list[str]:
    """Return one sentence per problem; unknown certificates are problems."""
    return [
        sentence
        for node, answer in _skip_repeated_master(answers).items()
        for sentence in _problems(node, answer, limits, renewal)
    ]


def find_warnings(
    answers: CertificatesByNode, limits: Limits, renewal: Renewal = Renewal()
) -> list[str]:
    """Return one sentence per certificate that expires soon but is not a problem yet."""
    return [
        _expires(node, purpose, entry, renewal)
        for node, answer in _skip_repeated_master(answers).items()
        if not isinstance(answer, str)
        for purpose, entry in answer.items()
        if purpose in PURPOSES
        and limits.error * DAY <= entry.get("seconds_left", -1) < limits.warning * DAY
    ]


def find_missing_certificates(answers: CertificatesByNode, renewal: Renewal) -> list[str]:
    """Return a problem for each node whose answer lacks a certificate that it must have."""
    return [
        f"some certificates of {node} are unknown: {reason}"
        for node, answer in answers.items()
        if not isinstance(answer, str)
        for reason in _describe_missing_kubelet(node, answer, renewal.saltenv)
    ]


def find_stale_ports(answer: NodeCertificates) -> list[str]:
    """Return a sentence per port that does not serve the certificate on the disk."""
    return [sentence for purpose, entry in answer.items() for sentence in _served(purpose, entry)]


def _problems(
    node: str, answer: NodeCertificates | str, limits: Limits, renewal: Renewal
) -> Iterator[str]:
    if isinstance(answer, str):
        yield f"the certificates of {node} are unknown: {answer}"
        return
    for purpose, entry in answer.items():
        if purpose not in PURPOSES:
            continue
        title = f"certificate {purpose} of {node}"
        # A CA's key is on one node only. Any other key is next to its certificate.
        is_elsewhere = purpose in AUTHORITIES and entry.get("key") == "is missing"
        if "error" in entry:
            yield f"{title}: {entry['path']}: {entry['error']}"
        elif entry.get("key", "fits") != "fits" and not is_elsewhere:
            yield f"{title}: {entry['path']}: its key {entry['key']}"
        seconds = entry.get("seconds_left")
        if seconds is not None and (seconds <= 0 or seconds < limits.error * DAY):
            yield _expires(node, purpose, entry, renewal)
        for sentence in _served(purpose, entry):
            yield f"{title}: {sentence}"


def _expires(node: str, purpose: str, entry: Entry, renewal: Renewal) -> str:
    title = f"certificate {purpose} of {node}"
    remedy = renewal.remedy(node, purpose, entry["path"])
    if entry["seconds_left"] <= 0:
        return f"{title} expired on {entry['not_after']}: {remedy}"
    seconds = int(entry["seconds_left"])
    units = (("days", DAY), ("hours", 3_600), ("minutes", 60))
    unit, size = next((item for item in units if seconds >= 2 * item[1]), ("seconds", 1))
    return f"{title} expires on {entry['not_after']}, in {seconds // size} {unit}: {remedy}"


def _served(purpose: str, entry: Entry) -> Iterator[str]:
    served = entry.get("served")
    if served is None:
        return
    if "error" in served:
        yield f"port {served['port']}, which serves {purpose}, does not answer: {served['error']}"
    elif served["serial"] != entry["serial"]:
        yield (
            f"port {served['port']} serves another certificate than {entry['path']}; "
            f"the served one expires on {served['not_after']}"
        )
