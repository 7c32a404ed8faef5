"""The plan of a node's removal: its steps and their reasons, built from the inventory alone.

Reasons to refuse the removal of a node, all reported together before the first change.

Credentials that remain on the host of a node removed with ``force``, and what to do about each.
The removal does not contact such a host, so it cannot wipe it.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

from metalk8s_expand.domain import quorum, signing_policies
from metalk8s_expand.domain.node import drain_rules, health, roles
from metalk8s_expand.domain.node.drain_rules import Allowed
from metalk8s_expand.domain.node.inventory import NodeInventory
from metalk8s_expand.domain.steps import (
    REMOVAL,
    RETIRE,
    PlannedStep,
    digest_of,
    planned_steps,
    refusal_of,
)
from metalk8s_expand.errors import (
    ConflictError,
    ExpandError,
    QuorumError,
    SettingsError,
    UnreachableError,
    command_line,
)

# Kinds of refusals, the most serious first.
BLOCKER_KINDS = ("quorum", "bootstrap", "unknown", "host", "unreached", "pods", "volumes")
QUORUM, BOOTSTRAP, UNKNOWN, HOST, UNREACHED, PODS, VOLUMES = BLOCKER_KINDS
# The class of the error if a blocker of this kind is the gravest.
ERRORS: dict[str, type[ExpandError]] = {
    QUORUM: QuorumError,
    UNKNOWN: SettingsError,
    UNREACHED: UnreachableError,
}
# Privileges of a certificate's holder that go beyond the identity of this node.
POWERS: Mapping[str, str] = {
    "kubelet-client": "it may register the Node again and read the data for this node",
    "etcd-server": "it may read and write all of etcd",
    "etcd-peer": "it may read and write all of etcd",
    "etcd-healthcheck-client": "it may read and write all of etcd",
    "apiserver-etcd-client": "it may read and write all of etcd",
    "apiserver-kubelet-client": "it may run commands in every Pod",
    "controller-manager": "it has the permissions of the controller manager",
    "scheduler": "it has the permissions of the scheduler",
}
CERTIFICATES = (
    "Kubernetes and etcd cannot revoke certificates: each of these is valid until it expires, so"
    " wipe or destroy the disk. If another person may have read it, replace the CAs"
)


@dataclass(frozen=True)
class Blocker:
    """A reason to refuse the removal."""

    kind: str
    text: str


def removal_blockers(inventory: NodeInventory, force: bool, allowed: Allowed) -> Iterator[Blocker]:
    """Yield every reason why this node may not be removed with these options."""
    if not inventory.exists and inventory.declared is None:
        if not inventory.removed:
            yield Blocker(
                UNKNOWN,
                f"{inventory.name} is unknown: it is not declared, and it has no Node, "
                "no etcd member and no key on the master",
            )
        return
    yield from _indispensable(inventory)
    yield from guard_blockers(inventory)
    yield from _alive(inventory) if force else _unreached(inventory)
    if inventory.node and not force and not inventory.is_blank:
        for problem in drain_rules.obstacles(inventory.pods, allowed, inventory.local_claims):
            yield Blocker(PODS, problem)
    if inventory.exists and inventory.volumes and not allowed.volumes:
        yield Blocker(
            VOLUMES,
            f"the storage operator has the Volumes {', '.join(inventory.volumes)} on its disks:"
            " move their data and delete them with kubectl delete volumes.storage.metalk8s.scality."
            f"com {' '.join(inventory.volumes)}, or use volumes=True, which keeps the Volumes and"
            " their disks as they are",
        )


def _indispensable(inventory: NodeInventory) -> Iterator[Blocker]:
    """Refuse the Salt master's node and the CA's node."""
    if (
        roles.BOOTSTRAP in inventory.roles
        or inventory.is_salt_master
        or (inventory.host.said or {}).get("authority")
    ):
        yield Blocker(
            BOOTSTRAP,
            f"{inventory.name} is the bootstrap node: it runs the Salt master and holds the CA",
        )
    elif inventory.is_ca:
        yield Blocker(
            BOOTSTRAP, f"{inventory.name} holds the CA: its minion signs the cluster's certificates"
        )


def guard_blockers(inventory: NodeInventory) -> Iterator[Blocker]:
    """Yield why the cluster would not work without this node: the verdict of the guard."""
    if (
        roles.MASTER in inventory.roles
        and (inventory.node or inventory.member)
        and not inventory.masters
    ):
        yield Blocker(
            BOOTSTRAP,
            f"no other Node with an API server is Ready: {inventory.name} is the last one",
        )
    if inventory.member:
        for problem in quorum.remove_problems(inventory.members, inventory.member.id):
            yield Blocker(QUORUM, problem)
    elif roles.ETCD in inventory.roles and not inventory.is_blank:
        for member in inventory.unclaimed:
            yield Blocker(
                QUORUM,
                f"etcd has no member at the address of {inventory.name}, and the member"
                f" {member.title} is at the address of no known node: if it is the one of"
                f" {inventory.name}, etcd would count it after the removal. Declare that address"
                f" for its node, or remove the member: etcdctl member remove {member.id:x}",
            )


def _unreached(inventory: NodeInventory) -> Iterator[Blocker]:
    if inventory.mistaken and inventory.exists:
        yield Blocker(
            HOST,
            f"{inventory.mistaken}: correct the address, or use force=True "
            "if the node's own host is permanently off",
        )
    elif inventory.host.said is None and inventory.exists:
        yield Blocker(
            UNREACHED,
            "its host cannot be reached, so the removal can stop and wipe nothing there: "
            f"{inventory.host.silence or 'it was not contacted'}; "
            "make it reachable, or use force=True if you know that it is permanently off",
        )


def _alive(inventory: NodeInventory) -> Iterator[Blocker]:
    """Refuse ``force`` if the host, its kubelet or its etcd member shows that the host is on."""
    signs = []
    if inventory.said and not inventory.is_blank:
        signs.append("its host answers over SSH")
    if inventory.host.answers:
        signs.append(f"something answers at its address ({inventory.host.silence})")
    if inventory.node and not inventory.is_blank and not health.ready_problems(inventory.node):
        signs.append("its kubelet has reported within the last minute")
    if inventory.member and inventory.member.healthy:
        signs.append("its etcd member answers")
    if signs:
        yield Blocker(
            HOST,
            f"force is for a host that is off, but {', '.join(signs)}: remove the node without"
            " force, or switch the host off",
        )


@dataclass(frozen=True)
class RemovalOptions:
    """The operator's options. ``force`` confirms that the host is permanently off."""

    force: bool = False
    allowed: Allowed = field(default_factory=Allowed)
    drain_timeout_s: float = 600.0

    def arguments(self) -> dict[str, object]:
        """Return the arguments of ``remove_node`` that are not its defaults."""
        flags = {"force": self.force, **vars(self.allowed)}
        given: dict[str, object] = {name: True for name, value in flags.items() if value}
        if self.drain_timeout_s != RemovalOptions.drain_timeout_s:
            given["drain_timeout_s"] = self.drain_timeout_s
        return given


@dataclass(frozen=True)
class RemovalPlan:
    """The steps of a node's removal in order.

    The plan has no steps if the removal is refused or the node is already gone. ``given_up`` means
    that the run does not contact the host, because it is permanently off. ``guard`` is None if the
    node is already gone.
    """

    name: str
    roles: tuple[str, ...] = ()
    steps: tuple[PlannedStep, ...] = ()
    refused: tuple[Blocker, ...] = ()
    given_up: bool = False
    guard: Mapping[str, Any] | None = None
    options: RemovalOptions = field(default_factory=RemovalOptions)

    def has(self, step: str) -> bool:
        return any(planned.name == step for planned in self.steps)

    @property
    def empty(self) -> bool:
        return not self.steps and not self.refused

    @property
    def shown_by(self) -> str:
        return command_line("remove_node", self.name, **self.options.arguments(), dry_run=True)

    @property
    def refusal(self) -> ExpandError | None:
        """The error with all that the plan refuses; the gravest selects the class."""
        if not self.refused:
            return None
        gravest = min((item.kind for item in self.refused), key=BLOCKER_KINDS.index)
        problems = [item.text for item in self.refused]
        return refusal_of(self, ERRORS.get(gravest, ConflictError), self.name, problems)

    def differences(self, before: Mapping[str, Any]) -> list[str]:
        """Return what has changed since a plan of the removal was made, one sentence each."""
        sentences = []
        was, now = [", ".join(plan["roles"]) or "none" for plan in (before, self._content())]
        if was != now:
            sentences.append(f"roles: {was}, and now {now}")
        if before["given_up"] != self.given_up:
            states = ("is not contacted", "is contacted")
            was, now = states if before["given_up"] else reversed(states)
            sentences.append(f"its host {was}, and now {now}")
        old = {step["name"]: step["reason"] for step in before["steps"]}
        new = {step.name: step.reason for step in self.steps}
        for name in (step.name for step in REMOVAL):
            was, now = (steps.get(name, "not necessary") for steps in (old, new))
            only_counts = name == RETIRE and name in old and name in new
            if was != now and not only_counts:
                sentences.append(f"step {name}: {was}, and now {now}")
        return sentences

    @property
    def digest(self) -> str:
        """The digest that identifies this plan.

        It omits the counts of what is on the host: containers come and go by themselves.
        """
        content = self._content()
        for step in content["steps"]:
            if step["name"] == RETIRE:
                del step["reason"]
        return digest_of(content)

    def as_dict(self) -> dict[str, Any]:
        return {**self._content(), "guard": self.guard, "digest": self.digest}

    def _content(self) -> dict[str, Any]:
        return {
            "node": self.name,
            "roles": list(self.roles),
            "given_up": self.given_up,
            "steps": [step.as_dict() for step in self.steps],
            "refused": [refusal.text for refusal in self.refused],
        }


def build_removal_plan(inventory: NodeInventory, options: RemovalOptions) -> RemovalPlan:
    refused = tuple(removal_blockers(inventory, options.force, options.allowed))
    found = replace(inventory, given_up=options.force and not inventory.is_blank)
    return RemovalPlan(
        inventory.name,
        inventory.roles,
        () if refused else planned_steps(REMOVAL, found),
        refused,
        found.given_up,
        _guard(inventory) if inventory.exists else None,
        options,
    )


def _guard(inventory: NodeInventory) -> dict[str, Any]:
    """Return whether the cluster works without the node, and what etcd tolerates before and after.

    ``etcd`` is None if the node has no member. ``api_servers`` are the other Nodes whose API server
    is Ready.
    """
    problems = [blocker.text for blocker in guard_blockers(inventory)]
    etcd = None
    if member := inventory.member:
        staying = [other for other in inventory.members if other.id != member.id]
        etcd = {"before": quorum.tolerance(inventory.members), "after": quorum.tolerance(staying)}
    return {
        "agrees": not problems,
        "problems": problems,
        "etcd": etcd,
        "api_servers": list(inventory.masters),
    }


def credentials(node_roles: Sequence[str]) -> Iterator[str]:
    """Yield every credential that a node of these roles received, one sentence each."""
    for name, purpose in signing_policies.purposes(node_roles).items():
        power = f": {POWERS[name]}" if name in POWERS else ""
        yield f"the certificate {name} of {purpose.ca}{power}"
    if roles.MASTER in node_roles:
        yield (
            f"{signing_policies.PKI}/sa.key: its holder can create tokens of every service"
            " account; if the disk is not under your control, give all API servers a new key"
        )
        yield (
            "/etc/kubernetes/encryption.conf: its holder can read the Secrets in copies of etcd;"
            " if the disk is not under your control, add a new key to this file and rewrite all"
            " Secrets"
        )
    yield (
        "the minion's key: the master has deleted it, and accepts a key only after comparing it"
        " with the key on the host"
    )


def credential_advice(name: str, node_roles: Sequence[str]) -> list[str]:
    """Return the sentences of the report about a host that is permanently off."""
    again = (
        f"if the host of {name} starts again, the other etcd members refuse its member, but its"
        f" kubelet may register the Node again: then run {command_line('remove_node', name)} again,"
        " without force, to wipe the host"
    )
    listed = [f"the host of {name} still holds {item}" for item in credentials(node_roles)]
    return [*listed, CERTIFICATES, again]
