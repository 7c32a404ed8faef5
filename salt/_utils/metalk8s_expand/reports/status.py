"""The state of the cluster: as values for programs, and as text for people.

The overview has what an operator asks first: nodes, etcd, API servers, DNS, API proxies and the
lock. Each part has the same keys also if it could not be read: ``unknown`` is then the cause, and
the other values are None or empty. Otherwise ``unknown`` is None.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from metalk8s_expand.domain import quorum, snapshot_policy
from metalk8s_expand.domain.node import health, roles, termination
from metalk8s_expand.domain.node.manifest import PROXY_BEHIND
from metalk8s_expand.domain.node.name_ranges import listed
from metalk8s_expand.domain.node.spec import labels_of, name_of
from metalk8s_expand.domain.quorum import Member
from metalk8s_expand.domain.runs import queue_rules
from metalk8s_expand.domain.runs.lease_rules import Lease
from metalk8s_expand.errors import foreign_tree
from metalk8s_expand.reports.plan import tolerance
from metalk8s_expand.reports.run import NOT_READY, READY, member_row, render_history
from metalk8s_expand.reports.text import (
    Block,
    Row,
    Segment,
    Style,
    block,
    by_row,
    counted,
    list_block,
    paragraph,
    render_error,
    sentences,
    text_block,
    warning_blocks,
)

Object = Mapping[str, Any]

# So many certificates are shown, those that end first.
CERTIFICATES = 5


@dataclass(frozen=True)
class Unknown:
    """An answer that was not given, with its cause."""

    cause: str


@dataclass(frozen=True)
class Dns:
    """The Deployment of CoreDNS and its Pods."""

    deployment: Object
    pods: Sequence[Object]


@dataclass(frozen=True)
class Overview:
    """The answers of the cluster. ``endpoints`` are the EndpointSlices of the API servers.

    ``alive`` says whether the holder of the lock still renews it.
    """

    nodes: Sequence[Object]
    etcd: Sequence[Member] | Unknown
    endpoints: Sequence[Object] | Unknown
    dns: Dns | Unknown
    lock: Lease | Unknown | None
    alive: bool = True

    @property
    def members(self) -> list[Member] | None:
        """The members of etcd, or None if it does not answer."""
        return None if isinstance(self.etcd, Unknown) else list(self.etcd)

    def as_dict(self) -> dict[str, Any]:
        """Return the overview with the parts of this module as keys."""
        parts = {
            "nodes": nodes_part(self.nodes),
            "etcd": etcd_part(self.etcd),
            "api_servers": api_servers_part(self.nodes, self.endpoints),
            "dns": dns_part(self.dns),
            # The API proxy of these Nodes does not list every API server.
            "proxies_behind": [
                name_of(node) for node in self.nodes if PROXY_BEHIND in labels_of(node)
            ],
            "lock": lock_part(self.lock, self.alive),
        }
        return dict(foreign_tree(parts))


def nodes_part(nodes: Iterable[Object]) -> dict[str, Any]:
    """Return the number of Nodes and of Ready ones, ``total`` and ``ready``, also by role.

    A Node counts in each of its ``roles``. A terminating Node does not count as ready.
    """
    every = {"total": 0, "ready": 0}
    by_role: dict[str, dict[str, int]] = {}
    for item in nodes:
        ready = not health.ready_problems(item) and not termination.is_terminating(item)
        counts = [every]
        for role in roles.observed_roles(labels_of(item)):
            counts.append(by_role.setdefault(role, {"total": 0, "ready": 0}))
        for count in counts:
            count["total"] += 1
            count["ready"] += ready
    return {**every, "roles": {role: by_role[role] for role in roles.KNOWN if role in by_role}}


def etcd_part(answer: Sequence[Member] | Unknown) -> dict[str, Any]:
    """Return the members of etcd, their leader, their tolerance, and the size of the database.

    ``members`` are as in a report; ``voters``, ``healthy``, ``needed`` and ``failures``, how many
    more members may fail, count voters; ``db_size`` is that of the largest store in bytes;
    ``alarms`` are names such as NOSPACE; ``problems`` are sentences about alarms, learners and
    members that are not healthy.
    """
    if isinstance(answer, Unknown):
        counts = dict.fromkeys(("voters", "healthy", "needed", "failures", "leader", "db_size"))
        return {"members": [], **counts, "alarms": [], "problems": [], "unknown": answer.cause}
    leader = next((member.name for member in answer if member.leads), None)
    sizes = [member.db_size for member in answer if member.db_size is not None]
    return {
        "members": list(map(member_row, answer)),
        **quorum.tolerance(answer),
        "leader": leader,
        "db_size": max(sizes, default=None),
        "alarms": sorted({alarm.kind for member in answer for alarm in member.alarms}),
        "problems": quorum.health_problems(answer),
        "unknown": None,
    }


def api_servers_part(
    nodes: Iterable[Object], endpoints: Sequence[Object] | Unknown
) -> dict[str, Any]:
    """Return which control-plane nodes have an API server that is an endpoint of its Service.

    An API server that ends leaves the endpoints within some fifteen seconds. ``answering`` and
    ``missing`` are names of Nodes, ``total`` is their number.
    """
    masters = [item for item in nodes if roles.label_key(roles.MASTER) in labels_of(item)]
    part: dict[str, Any] = {"total": len(masters), "answering": [], "missing": [], "unknown": None}
    if isinstance(endpoints, Unknown):
        return {**part, "unknown": endpoints.cause}
    ready = set(health.ready_addresses({"items": endpoints}))
    for item in masters:
        answers = not ready.isdisjoint(health.internal_ips(item))
        part["answering" if answers else "missing"].append(name_of(item))
    return part


def dns_part(answer: Dns | Unknown) -> dict[str, Any]:
    """Return the ``ready`` and the ``wanted`` Pods of CoreDNS, and the ``nodes`` of ready ones."""
    if isinstance(answer, Unknown):
        return {"ready": None, "wanted": None, "nodes": [], "unknown": answer.cause}
    pods = [
        pod
        for pod in answer.pods
        if not (pod.get("metadata") or {}).get("deletionTimestamp")
        and not health.ready_problems(pod)
    ]
    places = {str((pod.get("spec") or {}).get("nodeName", "")) for pod in pods}
    wanted = int((answer.deployment.get("spec") or {}).get("replicas", 1))
    return {"ready": len(pods), "wanted": wanted, "nodes": sorted(places), "unknown": None}


def lock_part(answer: Lease | Unknown | None, alive: bool) -> dict[str, Any]:
    """Return whether a run holds the lock, and its ``run``, ``command``, ``user`` and ``host``.

    ``since`` and ``renewed`` are times of the holder's clock in RFC 3339. ``alive`` is False if the
    holder was killed: the next run takes the lock over.
    """
    described = dict.fromkeys(("run", "command", "user", "host", "since", "renewed", "alive"))
    if isinstance(answer, Unknown):
        return {"held": None, **described, "unknown": answer.cause}
    if answer is None or not answer.holder:
        return {"held": False, **described, "unknown": None}
    return {
        "held": True,
        "run": answer.run,
        "command": answer.doing,
        "user": answer.user,
        "host": answer.host,
        "since": answer.acquired,
        "renewed": answer.renewed,
        "alive": alive,
        "unknown": None,
    }


def render_overview(overview: Object) -> Block:
    """Return the table of ``Overview.as_dict()``."""

    def known(key: str, describe: Callable[[Object], Segment]) -> Segment:
        cause = overview[key]["unknown"]
        return Segment(f"unknown: {cause}", "warn") if cause else describe(overview[key])

    proxies = Segment("no node is known to be behind", "good")
    if behind := overview["proxies_behind"]:
        proxies = Segment(f"behind on {counted(len(behind), 'node')}: {listed(behind)}", "warn")
    rows: list[Row] = [
        ("nodes", _node_counts(overview["nodes"])),
        ("etcd", known("etcd", _etcd)),
        ("API servers", known("api_servers", _api_servers)),
        ("DNS", known("dns", _dns)),
        ("API proxies", proxies),
        ("lock", known("lock", _lock)),
    ]
    return Block(header=("cluster", "state"), rows=tuple(rows), noun="rows")


def _node_counts(part: Object) -> Segment:
    every = f"{part['ready']} of {part['total']} ready"
    by_role = [f"{role} {row['ready']} of {row['total']}" for role, row in part["roles"].items()]
    text = f"{every}: {', '.join(by_role)}" if by_role else every
    return Segment(text, "good" if part["ready"] == part["total"] else "bad")


def _etcd(part: Object) -> Segment:
    """Return the state of etcd. The list of problems has the sentences about them."""
    texts = [tolerance(part), f"leader {part['leader'] or 'unknown'}"]
    if part["db_size"] is not None:
        texts.append(f"database {snapshot_policy.size_text(part['db_size'])}")
    ill = [member["name"] for member in part["members"] if member["healthy"] is not True]
    learners = [member["name"] for member in part["members"] if member["learner"]]
    for title, names in (("alarm", part["alarms"]), ("not healthy", ill), ("learner", learners)):
        if names:
            texts.append(f"{title}: {', '.join(names)}")
    return Segment("; ".join(texts), "bad" if part["problems"] else "good")


def _api_servers(part: Object) -> Segment:
    if not part["total"]:
        return Segment("no Node has the role master", "warn")
    text = f"{len(part['answering'])} of {part['total']} answer"
    if part["missing"]:
        return Segment(f"{text}; not in the endpoints: {listed(part['missing'])}", "bad")
    return Segment(f"{text}: {listed(part['answering'])}", "good")


def _dns(part: Object) -> Segment:
    text = f"{part['ready']} of {part['wanted']} CoreDNS Pods ready"
    if part["nodes"]:
        text += f", on {counted(len(part['nodes']), 'node')}: {listed(part['nodes'])}"
    if part["ready"] and part["ready"] >= part["wanted"]:
        return Segment(text, "good")
    return Segment(text, "warn" if part["ready"] else "bad")


def _lock(part: Object) -> Segment:
    if not part["held"]:
        return Segment("free")
    run = f"run {part['run'] or '?'} ({part['command'] or '?'}) of {part['user'] or '?'}"
    place = f"on {part['host'] or '?'}"
    if not part["alive"]:
        text = f"left by {run} {place}, which was killed; the next run takes it over"
        return Segment(f"{text}; last renewed {part['renewed']}", "warn")
    since = f"since {part['since']}, last renewed {part['renewed']}"
    return Segment(f"held by {run} {place}, {since}", "warn")


def render_status(data: Object, active: str) -> list[Block]:
    """Return the document for the result of ``status``, with the text of the active run."""
    known = [*data["nodes"], *data["undeclared"]]
    blocks = [render_overview(data["overview"]), _nodes(data)]
    problems = [*data["overview"]["etcd"]["problems"]]
    for item in (*data["nodes"].values(), *data["undeclared"].values()):
        problems += item["problems"]
    if problems:
        texts = sentences(problems, known)
        blocks.append(list_block(paragraph(Segment("Problems:", "bad")), texts, "problems"))
    if data["certificates"]:
        blocks.append(render_certificates(data["certificates"]))
    if active:
        blocks.append(block(active, "nodes", known))
    if data["queue"]:
        blocks.append(block(queue_rules.text(data["queue"]), "requests", known))
    blocks.append(render_history(data["history"]))
    # One line for each value of the configuration, with its source, and one for each problem.
    configuration = data["configuration"]
    kubeconfig = configuration["kubeconfig"]
    context = f", context {kubeconfig['context']}" if kubeconfig["context"] else ""
    lines = [f"Kubeconfig: {kubeconfig['path']}{context}, from {kubeconfig['source']}"]
    for key, item in configuration["cluster"].items():
        lines.append(f"{key}: {', '.join(item['value'])}, from {item['source']}")
    lines += [f"- {problem}" for problem in configuration["problems"]]
    entries = tuple((paragraph(line),) for line in lines)
    return [*blocks, Block(entries=entries, noun="values")]


def _nodes(data: Object) -> Block:
    """Return one row for each node, or for those of the same state; ready nodes come last."""
    states = [
        (name, (", ".join(item["roles"]), item["state"] + note))
        for part, note in (("nodes", ""), ("undeclared", ", not declared"))
        for name, item in data[part].items()
    ]
    states.sort(key=lambda row: row[1][1].startswith(READY))
    rows: list[Row] = []
    for names, equal in by_row(states, lambda row: row):
        own_roles, state = equal[0][1]
        style: Style = "bad" if state.startswith(NOT_READY) else "warn"
        rows.append(
            (names, own_roles, Segment(state, "good" if state.startswith(READY) else style))
        )
    return Block(header=("node", "roles", "state"), rows=tuple(rows), noun="rows")


def render_certificates(rows: Mapping[str, Object]) -> Block:
    """Return the certificates that end first, and the nodes whose certificates are unknown."""
    known = [(name, row) for name, row in rows.items() if "days_left" in row]
    known.sort(key=lambda item: float(item[1]["days_left"]))
    cells: list[Row] = [
        (name, row["first"], row["not_after"], str(row["days_left"]))
        for name, row in known[:CERTIFICATES]
    ]
    unknown = [f"{name}: {row['unknown']}" for name, row in rows.items() if "unknown" in row]
    entries = list_block(None, sentences(unknown, rows)).entries
    more = len(known) - len(cells)
    title = "Certificates that end first:" if cells else "Certificates are unknown:"
    if more:
        title = f"Certificates that end first, of {len(known)} nodes:"
    header = ("node", "certificate", "ends on", "days left")
    return Block(paragraph(Segment(title, "title")), header, tuple(cells), entries, "nodes")


def render_health(data: Object) -> list[Block]:
    """Return the document for the result of ``health``. The verdict comes last."""
    blocks = [render_overview(data["overview"])]
    if data["certificates"]:
        blocks.append(render_certificates(data["certificates"]))
    blocks.append(render_history(data["history"]))
    blocks += warning_blocks(data["warnings"])
    if data.get("error"):
        return blocks + render_error(data["error"])
    blocks += warning_blocks(data["untested"], Segment("Not tested: ", "warn"))
    checked = counted(data["nodes"], "declared node")
    if data["checked"] < data["nodes"]:
        checked = f"checked {data['checked']} of {checked}"
    blocks.append(text_block(Segment("Healthy: ", "good"), f"no check found a problem; {checked}"))
    return blocks
