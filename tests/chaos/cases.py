"""Define the chaos cases: each fault at each step boundary, and random cases from a seed.

The cases named ``prepare.*`` hit ``prepare``. Once it has succeeded, the cluster must be unchanged,
and ``expand`` must add the host. Those named after one of ``REPLACEMENTS`` hit ``replace_node``, at
boundaries of both the removal and the deployment.

All functions are pure.
"""

from __future__ import annotations

import random
from collections.abc import Iterator, Mapping
from dataclasses import asdict, dataclass, field
from typing import Any

from tests.chaos import trigger as moments
from tests.chaos.trigger import Trigger

# A base is the cluster that a run starts from. These are the control-plane nodes of each base, in
# the order in which they joined. A run adds the next one and a worker.
BASES: Mapping[int, tuple[str, ...]] = {
    1: ("bootstrap",),
    2: ("bootstrap", "cp-1"),
    3: ("bootstrap", "cp-1", "cp-2"),
}
NEWCOMER: Mapping[int, str] = {1: "cp-1", 2: "cp-2", 3: "worker-2"}
WORKER = "worker-1"
# The hosts of a lab with five blank hosts, in the lab's own order from 10.200.0.10.
ADDRESSES = {
    name: f"10.200.0.{10 + number}"
    for number, name in enumerate(("bootstrap", "cp-1", "cp-2", "infra-1", "worker-1", "worker-2"))
}
HOSTS = len(ADDRESSES) - 1
ENUMERATED_BASE = 2

RUNNER_KILLED, RUN_KILLED, MASTER_KILLED, NEWCOMER_CRASHED = (
    "runner-killed",
    "run-killed",
    "master-killed",
    "newcomer-crashed",
)
AT_BOUNDARIES = (RUNNER_KILLED, RUN_KILLED, MASTER_KILLED, NEWCOMER_CRASHED)
WRITER_KILLED = "writer-killed"
MEMBER_CRASHED, BOOTSTRAP_CRASHED, ONE_WAY, PEERS_ONLY = (
    "member-crashed",
    "bootstrap-crashed",
    "one-way",
    "peers-only",
)
FULL_DISK, BLANK_DISK, LEADER_FROZEN, RUNNER_FROZEN = (
    "full-disk",
    "blank-disk",
    "leader-frozen",
    "runner-frozen",
)
REPLY_LOST, API_KILLED, TWO_AT_ONCE = "promote-reply-lost", "api-killed", "two-at-once"
# The seed indexes this tuple, so that a long enough range of consecutive seeds covers every fault.
RANDOM = (
    MEMBER_CRASHED,
    ONE_WAY,
    RUNNER_FROZEN,
    FULL_DISK,
    BOOTSTRAP_CRASHED,
    PEERS_ONLY,
    BLANK_DISK,
    REPLY_LOST,
    LEADER_FROZEN,
    API_KILLED,
    TWO_AT_ONCE,
)
# A fault of an existing node needs several etcd members and their API servers.
NEEDS_MEMBERS = (MEMBER_CRASHED, LEADER_FROZEN)
# If one of two members loses its disk, the cluster has no quorum. Only the backup could repair it.
NEEDS_THREE = (BLANK_DISK,)
# The approximate duration of an expansion without faults.
USUAL_S = 60.0
RELOAD = "metalk8s_expand_host.reload_nginx_proxy"


@dataclass(frozen=True)
class Replacement:
    """A ``replace_node`` that replaces the last node of a base with ``new`` on the host ``host``."""

    name: str
    base: int
    new: str
    host: str

    @property
    def old(self) -> str:
        """The name of the old node, and of its host."""
        return BASES[self.base][-1]

    @property
    def is_reinstalled(self) -> bool:
        """Whether the old host's disk is erased before the run, which leaves a dead member."""
        return self.host == self.old

    @property
    def adds_first(self) -> bool:
        return self.new != self.old

    @property
    def command(self) -> tuple[str, ...]:
        new = [f"new={self.new}"] if self.adds_first else []
        force = ["force=True"] if self.is_reinstalled else []
        return ("replace_node", self.old, *new, *force)


REPLACEMENTS = (
    Replacement("same-name", base=2, new="cp-1", host="cp-2"),
    Replacement("new-name", base=2, new="cp-2", host="cp-2"),
    # The old and the new node have the same name, address, machine ID and SSH host key.
    Replacement("reinstalled", base=3, new="cp-2", host="cp-2"),
)


@dataclass(frozen=True)
class Case:
    """One fault to inject: its kind, base cluster, trigger, target host and duration.

    ``hold`` is the duration in seconds.
    """

    name: str
    kind: str
    base: int
    trigger: Trigger
    target: str = ""
    hold: float = 0.0
    seed: int | None = None
    options: Mapping[str, Any] = field(default_factory=dict)
    # Whether the run also adds a worker. The runs at boundaries need only the control-plane node.
    worker: bool = True
    replacement: Replacement | None = None
    # Whether the fault hits ``prepare``. An ``expand`` without faults follows.
    prepares: bool = False

    @property
    def command(self) -> tuple[str, ...]:
        """The runner function that gets the fault, and its arguments."""
        if self.prepares:
            return ("prepare",)
        return self.replacement.command if self.replacement else ("expand",)

    @property
    def members(self) -> tuple[str, ...]:
        """The control-plane nodes of the base that stay."""
        return BASES[self.base][:-1] if self.replacement else BASES[self.base]

    @property
    def newcomer(self) -> str:
        """The control-plane node that the run adds."""
        return self.replacement.new if self.replacement else NEWCOMER[self.base]

    @property
    def declared(self) -> tuple[str, ...]:
        """All declared nodes, including those of the base."""
        return (*self.members[1:], self.newcomer, *([WORKER] if self.worker else []))

    @property
    def hosts(self) -> tuple[str, ...]:
        """The hosts that the run starts. Starting unused hosts would waste time."""
        if self.replacement:
            return tuple(dict.fromkeys((*BASES[self.base], self.replacement.host)))
        return (BASES[1][0], *self.declared)

    @property
    def addresses(self) -> Mapping[str, str]:
        """The address that each node has at the end."""
        if self.replacement:
            return ADDRESSES | {self.newcomer: ADDRESSES[self.replacement.host]}
        return ADDRESSES

    @property
    def voters(self) -> tuple[str, ...]:
        """The members that etcd must have at the end."""
        return (*self.members, self.newcomer)

    def as_dict(self) -> dict[str, Any]:
        return {**asdict(self), "trigger": str(self.trigger), "options": dict(self.options)}

    def __str__(self) -> str:
        where = f" of {self.target}" if self.target else ""
        return f"{self.name}: {self.kind}{where}, {self.trigger}, base {self.base}" + (
            f", {self.hold:.0f} s" if self.hold else ""
        )


def pillar(nodes: tuple[str, ...], addresses: Mapping[str, str] = ADDRESSES) -> dict[str, Any]:
    """Return the pillar that declares these nodes."""
    profiles = {name: "worker" if name == WORKER else "control-plane" for name in nodes}
    return {
        "metalk8s_expand": {
            "defaults": {"version": "134.0.0"},
            # A fault can make a deployment hang forever.
            "deploy_timeout": 600,
            "networks": {"pod_cidr": "10.233.0.0/16", "service_cidr": "10.96.0.0/12"},
            # All hosts share one physical disk, and one of the faults is a small disk.
            "preflight": {
                "thresholds": {
                    "fsync_warning_ms": 1000,
                    "fsync_error_ms": 10000,
                    "disk_mb": {"etcd": 500, "master": 500},
                    "disk_inodes": 1000,
                }
            },
            "nodes": {
                name: {"profile": profile, "address": addresses[name]}
                for name, profile in profiles.items()
            },
        }
    }


def boundaries(node: str) -> dict[str, Trigger]:
    """Return a trigger for each step boundary of a control-plane node, in chronological order.

    The runner's trace shows its own steps. Jobs on the master's event bus show the steps
    of the deployment, and etcd's member list shows the steps of the etcd role.
    """
    published, returned = moments.published, moments.returned
    runner = {
        "looking": moments.step(node, "check_ssh", "started"),
        "snapshot": Trigger(moments.RUNNER, r"\] cluster +.*: saving a snapshot of etcd "),
        "prepare": moments.step(node, "prepare", "job"),
    }
    preparation = {
        "key-accepted": moments.authenticated(node),
        "minion-started": moments.started(node),
        "role-prepared": published("state.sls", node, "metalk8s.roles.prepared"),
        "role-prepared-done": returned("state.sls", node, "metalk8s.roles.prepared"),
        "prepared": moments.step(node, "prepare", "done"),
    }
    deployment = {
        "health": moments.step(node, "health", "started"),
        "register": moments.step(node, "register", "started"),
        "registered": moments.step(node, "register", "done"),
        "deploy": moments.step(node, "deploy", "job"),
        "ca-told": published("saltutil.refresh_pillar", "bootstrap"),
        "role-etcd": published("state.sls", node, "metalk8s.roles.etcd"),
        "learner-added": moments.member(node, "learner"),
        "learner-started": moments.member(node, "started"),
        "promoted": moments.member(node, "voter"),
        "role-etcd-done": returned("state.sls", node, "metalk8s.roles.etcd"),
        # The runner queries every other Ready node. A proxy that already lists the new API server
        # gets no further job.
        "proxies": published("metalk8s_expand_host.apiserver_proxy", "bootstrap"),
        "proxies-done": returned("metalk8s_expand_host.apiserver_proxy", "bootstrap"),
    }
    completion = {
        "deployed": moments.step(node, "deploy", "done"),
        "verify": moments.step(node, "verify", "started"),
        "verified": moments.step(node, "verify", "done"),
        "uncordoned": moments.step(node, "uncordon", "done"),
    }
    return {**runner, **preparation, **deployment, **completion}


def boundaries_of_metalk8s(node: str) -> dict[str, Trigger]:
    """Return the boundaries of an expansion with MetalK8s's deployment, in chronological order.

    The runner adds the learner first, and promotes it while the deployment waits for the member.
    The highstate follows. At the end, the API proxies are reloaded, the bootstrap node's last.
    """
    standalone = boundaries(node)
    before_highstate = (
        *("key-accepted", "learner-added", "deploy", "ca-told"),
        *("role-etcd", "role-etcd-done", "learner-started", "promoted"),
    )
    return {
        **{name: standalone[name] for name in before_highstate},
        "highstate": moments.published("state.highstate", node),
        "verify": standalone["verify"],
        "reload": moments.published(RELOAD, BASES[ENUMERATED_BASE][-1]),
        "last-reload-done": moments.returned(RELOAD, "bootstrap"),
    }


def list_preparation_boundaries(node: str, tree: str) -> dict[str, Trigger]:
    """Return the boundaries of the command ``prepare``, in chronological order."""
    standalone = boundaries(node)
    minion = {"started": standalone["prepare"], "key-accepted": standalone["key-accepted"]}
    if tree == "own":
        return minion | {"packages": standalone["role-prepared"]}
    return minion | {
        "packages": moments.published("state.sls", node, "metalk8s.kubernetes.kubelet.installed"),
        "images": moments.published("state.high", node),
    }


# Keyed by the value of LAB_TREE.
BOUNDARIES = {"own": boundaries, "134": boundaries_of_metalk8s}
# The runner's steps during which an orchestration is running.
ORCHESTRATED = ("prepare", "deploy")


def enumerated(tree: str = "own") -> list[Case]:
    """Return every boundary of a deployment with every fault.

    The fault that kills the runner with its orchestration needs a running orchestration.
    """
    node = NEWCOMER[ENUMERATED_BASE]
    cases = []
    for name, trigger in BOUNDARIES[tree](node).items():
        for kind in AT_BOUNDARIES:
            if kind == RUN_KILLED and trigger.source == moments.RUNNER and name not in ORCHESTRATED:
                continue
            target = node if kind == NEWCOMER_CRASHED else ""
            cases.append(
                Case(f"{name}+{kind}", kind, ENUMERATED_BASE, trigger, target, worker=False)
            )
    return cases


def list_preparation_cases(tree: str) -> list[Case]:
    """Return every boundary of ``prepare`` with every fault."""
    node = NEWCOMER[1]
    return [
        Case(
            f"prepare.{name}+{kind}",
            kind,
            1,
            trigger,
            target=node if kind == NEWCOMER_CRASHED else "",
            worker=False,
            prepares=True,
        )
        for kind in AT_BOUNDARIES
        for name, trigger in list_preparation_boundaries(node, tree).items()
    ]


def list_write_cases(tree: str) -> list[Case]:
    """Return the cases that kill a reload while it writes the configuration of nginx in place.

    The target is the bootstrap node, whose proxy the next run needs. The standalone deployment
    replaces its file atomically. nginx must accept the file that is left. This fault needs a kernel
    with fanotify.
    """
    if tree == "own":
        return []
    killed = Trigger(moments.FILE, "^killed$")
    return [
        Case(
            f"write-{number}+{WRITER_KILLED}",
            WRITER_KILLED,
            1,
            killed,
            "bootstrap",
            options={"writes": number},
            worker=False,
        )
        for number in (1, 2)
    ]


def list_replacement_boundaries(replacement: Replacement, tree: str) -> dict[str, Trigger]:
    """Return the boundaries of a replacement, in chronological order.

    A command that is killed at one of them cannot have passed the next, so one run can take all.
    """
    old, new = replacement.old, replacement.new
    removal = {
        "cordoned": moments.step(old, "cordon", "done"),
        "api-server": moments.step(old, "api_server", "started"),
        "member-removed": moments.step(old, "member", "done"),
        "wiping": moments.step(old, "retire", "started"),
        "node-deleted": moments.step(old, "node", "done"),
    }
    if replacement.is_reinstalled:
        # Without an old host to work on, the steps follow each other too quickly.
        removal = {"member-removed": removal["member-removed"]}
    deployment = (
        ("prepared", "registered", "learner-added")
        if tree == "own"
        else ("registered", "learner-added", "promoted")
    )
    addition = {name: boundaries(new)[name] for name in (*deployment, "verify")}
    return addition | removal if replacement.adds_first else removal | addition


def list_replacement_cases(tree: str = "own") -> list[Case]:
    """Return every boundary of every replacement, with a killed runner and a killed master."""
    return [
        Case(
            f"{replacement.name}.{name}+{kind}",
            kind,
            replacement.base,
            trigger,
            worker=False,
            replacement=replacement,
        )
        for replacement in REPLACEMENTS
        for kind in (RUNNER_KILLED, MASTER_KILLED)
        for name, trigger in list_replacement_boundaries(replacement, tree).items()
    ]


SHORT = (
    f"registered+{RUNNER_KILLED}",
    f"learner-added+{RUN_KILLED}",
    f"promoted+{NEWCOMER_CRASHED}",
    f"same-name.member-removed+{RUNNER_KILLED}",
    f"same-name.learner-added+{RUNNER_KILLED}",
)


def list_boundary_cases(tree: str = "own") -> list[Case]:
    """Return the boundary cases of expansions, preparations and replacements."""
    return [
        *enumerated(tree),
        *list_write_cases(tree),
        *list_preparation_cases(tree),
        *list_replacement_cases(tree),
    ]


def short(tree: str = "own") -> list[Case]:
    """Return the few boundary cases that ``--short`` selects."""
    return [case for case in list_boundary_cases(tree) if case.name in SHORT]


def drawn(first: int, count: int) -> list[Case]:
    """Return the cases for ``count`` consecutive seeds, starting at ``first``."""
    return [random_case(seed) for seed in range(first, first + count)]


def random_case(seed: int) -> Case:
    """Return the random case for a seed. The same seed always gives the same case."""
    rng = random.Random(seed)
    kind = RANDOM[seed % len(RANDOM)]
    base = rng.choice(_bases(kind))
    node = NEWCOMER[base]
    trigger = moments.after(round(rng.uniform(1.0, USUAL_S), 1))
    target, hold, options = "", 0.0, dict[str, Any]()
    existing = BASES[base][1:] or BASES[base]
    if kind in (MEMBER_CRASHED, API_KILLED):
        target, hold = rng.choice(existing), round(rng.uniform(2, 15), 1)
    elif kind == BOOTSTRAP_CRASHED:
        target, hold = "bootstrap", round(rng.uniform(2, 10), 1)
    elif kind in (ONE_WAY, PEERS_ONLY):
        target, hold = rng.choice(BASES[base] + (node,)), round(rng.uniform(5, 40), 1)
        other = rng.choice([name for name in (*BASES[base], node) if name != target])
        options = {"other": other}
    elif kind in (FULL_DISK, BLANK_DISK):
        target, hold = node, round(rng.uniform(5, 30), 1)
        trigger = _around_the_join(rng, node, kind)
    elif kind == LEADER_FROZEN:
        hold = round(rng.uniform(3, 25), 1)
    elif kind == REPLY_LOST:
        target, hold, trigger = node, round(rng.uniform(6, 12), 1), moments.member(node, "voter")
    elif kind == TWO_AT_ONCE:
        trigger = moments.after(round(rng.uniform(0.0, 20.0), 1))
        options = {"wait_s": rng.choice((0, 300))}
    return Case(f"seed-{seed}", kind, base, trigger, target, hold, seed, options)


def _bases(kind: str) -> tuple[int, ...]:
    if kind in NEEDS_THREE:
        return (2, 3)
    return (2, 3, 3) if kind in NEEDS_MEMBERS else (1, 2, 2, 3)


def _around_the_join(dice: random.Random, node: str, kind: str) -> Trigger:
    """Return a trigger near the time at which the new etcd member joins.

    A full disk matters from just before etcd starts. A wiped disk matters only after etcd has
    written to it.
    """
    states = ("learner", "started", "voter") if kind == FULL_DISK else ("started", "voter")
    trigger = moments.member(node, dice.choice(states))
    return Trigger(trigger.source, trigger.pattern, round(dice.uniform(0, 2), 2))


def named(names: list[str], tree: str = "own") -> Iterator[Case]:
    """Yield the cases with these names. Raise ``KeyError`` for an unknown name."""
    cases_by_name = {case.name: case for case in list_boundary_cases(tree)}
    for name in names:
        number = name.removeprefix("seed-")
        yield (
            random_case(int(number)) if number != name and number.isdigit() else cases_by_name[name]
        )
