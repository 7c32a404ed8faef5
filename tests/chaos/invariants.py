"""Check the cluster's invariants after a run, and return a message for each violation.

* No acknowledged write is lost, and no read returns data older than a write that was acknowledged
  before it.
* All etcd members are voters, with the same history and cluster ID.
* All declared Nodes are Ready and schedulable. No minion key is pending, no job is running, and the
  lock is free.
* The running API proxy of every existing node connects to all API servers.
* A replacement keeps its first Node and minion key through every attempt, including one more after
  it has succeeded. The old host is wiped.

The ``…_problems`` functions are pure.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Mapping, Sequence
from itertools import dropwhile
from typing import Any

from tests.chaos import linearizability
from tests.chaos.linearizability import MemberHistory

Found = Mapping[str, Any]
# Print the command lines of all processes that an expansion of a run forked. They inherit an open
# file; see processes.py.
LEFT_OVER = (
    'for p in /proc/[0-9]*; do case "$(readlink $p/fd/9 2>/dev/null)" in /run/chaos/*) '
    "tr '\\0' ' ' <$p/cmdline; echo;; esac; done; true"
)


def member_histories(gathered: Found) -> list[MemberHistory]:
    """Convert the output of ``tests.chaos.etcd_state collect`` for the linearizability checks."""
    return [
        MemberHistory(
            member["name"],
            member["floor"],
            member["end"],
            tuple(linearizability.event(event) for event in member["events"]),
        )
        for member in gathered["members"]
    ]


def etcd_problems(gathered: Found, voters: Sequence[str]) -> list[str]:
    """Check that there is one cluster with exactly the declared voters and the same data on all."""
    problems = list(gathered["problems"])
    clusters = gathered["clusters"]
    if len(set(clusters.values())) > 1:
        problems.append(f"SPLIT: members are of several clusters: {clusters}")
    expected = dict.fromkeys(voters, "voter")
    problems += [
        f"{name} lists the members {members}, not {expected}"
        for name, members in gathered["lists"].items()
        if members != expected
    ]
    return problems + hash_problems(gathered["hashes"])


def hash_problems(hashes: Found) -> list[str]:
    """Check that all hashes at a revision are equal.

    Hashes are comparable only if the members have the same compacted revision.
    """
    if "members" not in hashes:
        return [f"the hashes are not known: {hashes.get('problem', 'nothing was asked')}"]
    by_member = hashes["members"]
    if len({member_hash["compact_revision"] for member_hash in by_member.values()}) > 1:
        return [
            f"members stay compacted differently, so their hashes cannot be compared: {by_member}"
        ]
    if len({member_hash["hash"] for member_hash in by_member.values()}) > 1:
        return [f"SPLIT: the hashes differ at revision {hashes['revision']}: {by_member}"]
    return []


def node_problems(nodes: Found, declared: Sequence[str]) -> list[str]:
    """Check that exactly the declared Nodes exist, and that each is Ready and not cordoned."""
    nodes_by_name = {node["metadata"]["name"]: node for node in nodes["items"]}
    expected = {"bootstrap", *declared}
    problems = [f"Node {name} is not there" for name in sorted(expected - set(nodes_by_name))]
    problems += [f"Node {name} was not declared" for name in sorted(set(nodes_by_name) - expected)]
    for name, node in sorted(nodes_by_name.items()):
        if node["spec"].get("unschedulable"):
            problems.append(f"Node {name} is left cordoned")
        if not any(
            condition["type"] == "Ready" and condition["status"] == "True"
            for condition in node["status"].get("conditions", ())
        ):
            problems.append(f"Node {name} is not Ready")
    return problems


def key_problems(keys: Found, declared: Sequence[str]) -> list[str]:
    """Check that exactly the keys of the declared nodes are accepted, and no key is pending."""
    expected = sorted({"bootstrap", *declared})
    problems = (
        []
        if sorted(keys.get("minions", ())) == expected
        else [f"accepted minions are {keys.get('minions')}, not {expected}"]
    )
    for kind in ("minions_pre", "minions_rejected", "minions_denied"):
        if keys.get(kind):
            problems.append(f"{kind}: {keys[kind]}")
    return problems


def identity_problems(identities: Sequence[Mapping[str, str]]) -> list[str]:
    """Check that each part of a replacement's identity was created, and then never changed.

    The first identity is from before the replacement, so its values are the old node's, or empty.
    """
    problems = []
    for part, old_value in identities[0].items():
        values = [identity[part] for identity in identities]
        new_values = set(dropwhile({old_value, ""}.__contains__, values))
        if not new_values:
            problems.append(f"the replacement has no {part} of its own: {values}")
        elif len(new_values) > 1:
            problems.append(f"WIPED: the replacement lost its {part}: {values}")
    return problems


def lease_problems(lease: Found | None) -> list[str]:
    """Check that the lock is free."""
    holder = ((lease or {}).get("spec") or {}).get("holderIdentity")
    return [f"the Lease is held by {holder}"] if holder else []


def job_problems(processes: str, active: Found) -> list[str]:
    """Check that no job or process of an expansion still runs, on the master or on a minion."""
    problems = [
        f"an expansion's process still runs: {line}"
        for line in processes.splitlines()
        if line.strip()
    ]
    return problems + [
        f"the job {jid} still runs: {job.get('Function')} on {job.get('Running')}"
        for jid, job in active.items()
    ]


def attempt_problems(attempts: Sequence[Found], allowed: frozenset[int]) -> list[str]:
    """Check that each expansion succeeds or states a reason.

    The last one must succeed, or end with an exit code in ``allowed``.
    """
    problems = []
    for attempt in attempts:
        if (
            not attempt["killed"]
            and attempt["code"] != 0
            and not (attempt["reason"] and attempt["code"] in range(2, 10))
        ):
            problems.append(
                f"expand {attempt['number']} ended with {attempt['code']} and states no reason:"
                f" {attempt['reason']!r}"
            )
    last = attempts[-1]
    if last["code"] != 0 and last["code"] not in allowed:
        problems.append(
            f"the last expand ended with {last['code']}: {last['reason'] or 'no reason'}"
        )
    return problems


def reason(out: str, err: str) -> str:
    """Return the reason that an expansion states for its failure; empty if it states none."""
    try:
        report = json.loads(out)
    except ValueError:
        return ""
    if not isinstance(report, dict):
        return ""
    if error := report.get("error"):
        return str(error.get("text") if isinstance(error, dict) else error)
    node_errors = [
        node["error"].get("text", "") for node in report.get("nodes") or () if node.get("error")
    ]
    return "\n".join(
        [*node_errors, *([] if report.get("ok") else map(str, report.get("notes") or ()))]
    )


class Look:
    """Run the cluster checks. A failed query counts as a problem and hides no other problem."""

    def __init__(self, declared: Sequence[str]) -> None:
        from tests.chaos import lab_hosts

        self._hosts = lab_hosts
        self._declared = declared

    def problems(self) -> list[str]:
        checks: tuple[Callable[[], list[str]], ...] = (
            self._nodes,
            self._keys,
            self._lease,
            self._jobs,
            self._health,
        )
        return [line for check in checks for line in self._asked(check)]

    def _asked(self, question: Callable[[], list[str]]) -> list[str]:
        try:
            return question()
        except (self._hosts.ChaosError, ValueError, KeyError, TypeError) as error:
            return [f"{question.__name__.strip('_')}: cannot be known: {error}"]

    def _nodes(self) -> list[str]:
        return node_problems(self._hosts.get("nodes"), self._declared)

    def _keys(self) -> list[str]:
        process = self._hosts.on("bootstrap", "salt-key", "--out=json", "--list=all", timeout=60)
        return key_problems(json.loads(process.stdout), self._declared)

    def _lease(self) -> list[str]:
        text = self._hosts.kubectl(
            "-n",
            "kube-system",
            "get",
            "lease",
            "metalk8s-expand",
            "--ignore-not-found",
            "--output=json",
        )
        return lease_problems(json.loads(text) if text.strip() else None)

    def _jobs(self) -> list[str]:
        processes = self._hosts.shell("bootstrap", LEFT_OVER)
        process = self._hosts.on("bootstrap", "salt-run", "--out=json", "jobs.active", timeout=120)
        return job_problems(processes, json.loads(process.stdout or "{}"))

    def _health(self) -> list[str]:
        process = self._hosts.on(
            "bootstrap",
            "salt-run",
            "--out=json",
            "metalk8s_expand.health",
            timeout=180,
            check=False,
        )
        return (
            []
            if process.returncode == 0
            else [f"health ends with {process.returncode}: {process.stdout[-2000:]}"]
        )
