"""Let a node join etcd as a learner, although its deployment can only add a voter.

Such a deployment adds a new member as a voter before that member is running, so a single-member
cluster loses its quorum. It adds nothing if the peer URL is already a member, and then waits for
that member to become healthy. So the run adds a learner first, and promotes it while the deployment
runs.

Two things must not happen. A learner must not be removed while its deployment runs, because that
would then add the voter. And a deployment must not add a voter while another learner has not
started: it leaves that learner out of the voter's configuration, which etcd then rejects.

This is needed for as long as MetalK8s's ``add_etcd_node`` adds a voter:
https://github.com/scality/metalk8s/blob/128.0.1/salt/_modules/metalk8s_etcd.py#L89
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping, Sequence

from metalk8s_expand.cluster.config.settings import Settings
from metalk8s_expand.cluster.etcd import learner as etcd_learner
from metalk8s_expand.cluster.etcd import quorum
from metalk8s_expand.cluster.etcd.learner import GUARD_HINT, try_add, try_promote
from metalk8s_expand.cluster.etcd.members import Member, find_by_peer_url, format_peer_url
from metalk8s_expand.platform.clock import Pending, Task, Wait, poll, poll_problems, run_task
from metalk8s_expand.platform.errors import (
    DeadlineError,
    ExpandError,
    PreflightError,
    QuorumError,
    UnreachableError,
)
from metalk8s_expand.platform.messages import (
    Hint,
    Notice,
    Text,
    join_hints,
    label_with_node,
    to_notice,
)
from metalk8s_expand.runs.context import RunContext
from metalk8s_expand.runs.journal.record import JournalRecord
from metalk8s_expand.runs.operation import Operation
from metalk8s_expand.runs.output.progress import WaitNotice

log = logging.getLogger(__name__)


PROGRESS_LABEL = "etcd"
# Poll often, because the deployment's requests can fail between a learner's start and its
# promotion.
POLL_INTERVAL_S = 0.3
# etcd rejects a new member for five seconds after the previous one has connected.
ADD_TIMEOUT_S = 60.0
# How long a learner that is already running gets to catch up.
PROMOTION_TIMEOUT_S = 30.0


def is_declared(settings: Settings, name: str, peer_url: str) -> bool:
    """Return whether the declaration still has this etcd member. Only then may it be promoted."""
    node = settings.nodes.get(name)
    return node is not None and node.is_etcd and format_peer_url(node.address) == peer_url


def find_leftovers(
    settings: Settings, record: JournalRecord | None, members: Sequence[Member]
) -> dict[str, str]:
    """Return the peer URL of each learner that an interrupted run has left, by node name.

    Declared etcd addresses also match, because older journals have no ``host_learners``.
    """
    urls = {url for member in members if member.learner for url in member.peer_urls}
    if not urls:
        return {}
    owners = {
        format_peer_url(node.address): name for name, node in settings.nodes.items() if node.is_etcd
    }
    owners |= {url: name for name, url in (record.all_learners if record else {}).items()}
    return {owners[url]: url for url in sorted(urls) if url in owners}


def clean_up(operation: Operation, peer_urls: Mapping[str, str]) -> list[str]:
    """Promote or remove the learners of these nodes, whose deployments must have ended.

    A learner blocks every other change of etcd's members. After an error, the next plan finds it
    again: in the journal if a run has recorded it, or else among etcd's members. Return the nodes
    that no longer have one.
    """
    run = operation.run
    cleaned = []
    for name, peer_url in peer_urls.items():
        with operation.attempt(f"the cleanup of the etcd learner of {name}"):
            learner = Learner(run, name, peer_url)
            if not is_declared(operation.settings, name, peer_url):
                outcome = learner.remove("it is no longer declared")
            elif run.journal.record.get(name).learner is None:
                # A deployment that adds its own learner reconfigures it before the promotion.
                outcome = learner.remove("only its own deployment may promote it")
            else:
                outcome = run_task(learner.promote_or_remove(), run.clock)
            if outcome:
                operation.notes.append(label_with_node("learner-cleaned-up", name, outcome))
            cleaned.append(name)
    return cleaned


class Learner:
    """Manages one node's etcd learner: adds it, and then promotes it to a voter or removes it."""

    def __init__(
        self,
        run: RunContext,
        name: str,
        peer_url: str,
        find_other_address: Callable[[], str | None] = lambda: None,
    ) -> None:
        """``find_other_address`` returns the deployment's address if it is not the peer URL's."""
        etcd = run.cluster.connect_etcd()
        if etcd is None:
            raise UnreachableError(
                "no Node with the etcd role has an address", code="etcd-no-endpoints", node=name
            )
        self._run = run
        self._name = name
        self._peer_url = peer_url
        self._etcd = etcd.without(peer_url)
        self._next_attempt = 0.0
        self._find_other_address = find_other_address
        self._is_removed = False
        self.is_voter = False
        # Why the last attempt did not promote it.
        self._reasons: Sequence[Notice] = ()

    def find_member(self) -> Member | None:
        """Return the etcd member at this node's peer URL, or None. Its health is not queried."""
        return find_by_peer_url(self._etcd.list_members(), self._peer_url)

    def wait_until_safe_to_add(self) -> Task[None]:
        """Wait until etcd can add this member without risk to its quorum, or raise QuorumError."""

        def find_problems() -> list[Notice]:
            return quorum.find_add_problems(self._etcd.members(), self._name, self._peer_url)

        run = self._run
        notice = WaitNotice(run.progress, run.clock, self._name, PROGRESS_LABEL)
        yield from poll_problems(self._build_add_wait(), notice.watch(find_problems), run.clock)

    def add(self) -> Task[None]:
        """Add the node to etcd as a learner, and retry while that is unsafe or etcd rejects it.

        The learner is first recorded in the journal, so that a later run can clean it up. Raises
        QuorumError on timeout, and PreflightError if the deployment has chosen another of the
        host's addresses than the one in the peer URL.
        """
        run = self._run
        if address := self._find_other_address():
            raise PreflightError(
                f"the deployment uses the host's address {address}, so no member was added",
                code="address-mismatch",
                hint=f"declare the node with the address {address}",
            )
        run.journal.record_learner(self._name, self._peer_url)
        yield from poll(self._build_add_wait(), self._try_to_add, run.clock)
        # An earlier learner at this URL may just have been removed.
        self._is_removed = False
        self._reasons = ()
        run.progress(self._name, PROGRESS_LABEL, "added as a learner")

    def promote_if_ready(self) -> None:
        """Promote the learner if it has caught up. This is rate-limited and never raises.

        A learner that has not started is removed instead if the deployment turns out to use another
        address.
        """
        now = self._run.clock.monotonic()
        if self.is_voter or self._is_removed or now < self._next_attempt:
            return
        self._next_attempt = now + POLL_INTERVAL_S
        try:
            result = self._try_to_promote()
        except ExpandError as error:
            result = Pending((to_notice(error.summary),))
        if isinstance(result, Pending):
            if result.reasons != self._reasons:
                log.debug("learner %s is not promoted yet: %r", self._name, result.reasons)
            self._reasons = result.reasons
            return
        self.is_voter = True
        self._reasons = ()
        self._run.journal.forget_learner(self._name)
        self._run.progress(self._name, PROGRESS_LABEL, "promoted to a voter")

    def wait_for_promotion(self, timeout_s: float = 0.0) -> Task[bool]:
        """Keep trying to promote the learner, and return whether it has become a voter.

        The wait lasts ``timeout_s``, but at least ``PROMOTION_TIMEOUT_S``.
        """

        def attempt() -> bool | Pending:
            self.promote_if_ready()
            if self._is_removed:
                return False
            return self.is_voter or Pending(self._reasons)

        wait = Wait("the promotion", max(timeout_s, PROMOTION_TIMEOUT_S), POLL_INTERVAL_S)
        try:
            return (yield from poll(wait, attempt, self._run.clock))
        except DeadlineError:
            return False

    def promote_or_remove(self) -> Task[Text | None]:
        """Promote the learner if it catches up, and remove it otherwise.

        No deployment of the node may be running. Return a description of what was done, or None if
        there is no learner. Raises QuorumError if the removal would be unsafe for etcd's quorum.
        """
        member = self.find_member()
        outcome: Text | None
        if member is None or not member.learner:
            outcome = None
        elif member.name and (yield from self.wait_for_promotion()):
            outcome = f"its etcd learner {member.display_name} was promoted"
        else:
            outcome = self._remove()
        self._run.journal.forget_learner(self._name)
        return outcome

    def remove(self, reason: str) -> Text | None:
        """Remove the learner, but never a voter. Return a description, or None if there is none."""
        self._reasons = (to_notice(reason),)
        outcome = self._remove()
        self._run.journal.forget_learner(self._name)
        return outcome

    def _remove(self) -> Text | None:
        members = self._etcd.members()
        member = find_by_peer_url(members, self._peer_url)
        # A promotion whose response was lost may have succeeded.
        if member is None or not member.learner:
            return None
        if problems := quorum.find_remove_problems(members, member.id):
            raise QuorumError(
                f"cannot remove the etcd learner {member.display_name}",
                code="learner-removal-unsafe",
                node=self._name,
                problems=problems,
                hint=GUARD_HINT,
            )
        self._run.lock.check()
        etcd_learner.remove_and_confirm(self._etcd, member.id, self._run.clock)
        self._is_removed = True
        cause = join_hints(self._reasons) or "it has not started"
        return Hint(f"its etcd learner {member.display_name} was removed: ", cause)

    def _try_to_add(self) -> bool | Pending:
        def ensure_can_add() -> None:
            self._run.ensure_alone()
            self._run.lock.check()

        try:
            return try_add(self._etcd, self._name, self._peer_url, ensure_can_add)
        except UnreachableError as error:
            return Pending((to_notice(error.summary),))

    def _try_to_promote(self) -> bool | Pending:
        # First check with a single request whether the learner has started, because the safety
        # checks in ``try_promote`` query every member.
        member = self.find_member()
        if member is None or member.name:
            return try_promote(self._etcd, self._peer_url, self._run.lock.check)
        if address := self._find_other_address():
            # The deployment is about to add a voter at that address, which this learner would
            # block.
            self._reasons = (to_notice(f"the node is deployed at {address}"),)
            self._run.progress(self._name, PROGRESS_LABEL, self._remove() or "")
        return Pending((to_notice(f"etcd member {member.display_name} has not started"),))

    def _build_add_wait(self) -> Wait:
        return Wait(
            f"the etcd cluster to accept {self._name}",
            ADD_TIMEOUT_S,
            POLL_INTERVAL_S,
            hint=GUARD_HINT,
            log=etcd_learner.LOG_LOCATION,
            error=QuorumError,
        )


class InheritedLearners:
    """Promotes the etcd learners of an interrupted run, while the current run waits to start.

    The interrupted run's Salt jobs may still be running, and cannot succeed without the promotion.
    """

    def __init__(self, settings: Settings) -> None:
        self._settings = settings
        self._learners: dict[str, Learner] = {}

    def promote_if_ready(self, run: RunContext) -> None:
        """Promote each declared learner that an earlier run has recorded, if it has caught up.

        This is rate-limited and never raises.
        """
        for name, peer_url in run.journal.record.learners.items():
            if not is_declared(self._settings, name, peer_url):
                continue
            try:
                if name not in self._learners:
                    self._learners[name] = Learner(run, name, peer_url)
            except ExpandError as error:
                log.info("cannot check the learner of %s: %s", name, error.message)
                continue
            self._learners[name].promote_if_ready()
