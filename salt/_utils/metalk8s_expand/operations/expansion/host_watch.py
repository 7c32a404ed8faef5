"""Watch the hosts that a run is working on, for one that dies, reboots or has a duplicate.

A request to a host holds up all nodes, so each one covers all the hosts that are due.
"""

from __future__ import annotations

import itertools
import logging
import math
from collections import Counter
from collections.abc import Collection, Mapping
from contextlib import closing
from typing import TypeVar

from metalk8s_expand.cluster.config.settings import Settings
from metalk8s_expand.cluster.hosts import duplicates, minion_key, roster, uptime
from metalk8s_expand.cluster.nodes.spec import NodeSpec
from metalk8s_expand.platform.clock import NEXT_TURN, Task
from metalk8s_expand.platform.errors import DeployError, UnreachableError
from metalk8s_expand.platform.messages import Hint, build_command, to_notice
from metalk8s_expand.platform.salt import minions as salt_minions
from metalk8s_expand.platform.salt.minions import RepeatedJob
from metalk8s_expand.platform.ssh import process
from metalk8s_expand.platform.ssh.target import Target
from metalk8s_expand.runs.context import RunContext

log = logging.getLogger(__name__)

Result = TypeVar("Result")

HOST_DOWN_CODE = "host-down"
CHECK_INTERVAL_S = 15.0
# A host is down once it has missed one check for each of these SSH timeouts in a row. The last is
# long enough for a saturated link.
SSH_TIMEOUTS_S = (4.0, 4.0, 20.0)
# However busy a host is, its kernel accepts or refuses a connection.
NO_CONNECTION_CAUSES = ("no-route", "time-out")
UNRESPONSIVE_MINION = "its minion does not respond: it may be restarting, or the host overloaded"
# Steps that follow each other directly share one search for duplicates.
MAX_SURVEY_AGE_S = 5.0
# How long that search waits for a minion that is known to be up, but returns late.
SLOW_SURVEY_TIMEOUT_S = 90.0


class HostWatch:
    def __init__(self, run: RunContext, settings: Settings) -> None:
        self._run = run
        self._settings = settings
        # The current step of each watched node.
        self._steps: dict[str, str] = {}
        self._next_check = 0.0
        # Any return shows that the minion is up, and this one also reveals a reboot.
        self._ping_job = RepeatedJob(
            run.cluster.minions(resends=False),
            run.clock,
            uptime.READ_FUNCTION,
            uptime.READ_ARGUMENTS,
        )
        self._missed_pings: Counter[str] = Counter()
        # The minions that have only returned late since the previous check.
        self._slow_minions: set[str] = set()
        # The earliest time at which each host can have started, by the monotonic clock.
        self._boot_times: dict[str, float] = {}
        # The errors of each host's consecutive failures to connect.
        self._failures: dict[str, list[UnreachableError]] = {}
        # The address of each node that waits for a survey, and the latest survey with its time.
        self._awaiting_survey: dict[str, str] = {}
        self._surveys: dict[str, tuple[duplicates.Survey, float]] = {}

    def run_while_up(self, name: str, step: str, task: Task[Result]) -> Task[Result]:
        """Run a task that waits for a host. Raise DeployError if the host goes down."""
        if not self._steps and not self._failures:
            self._next_check = self._run.clock.monotonic() + CHECK_INTERVAL_S
        self._steps[name] = step
        try:
            with closing(task):
                while True:
                    try:
                        pause = next(task)
                    except StopIteration as stop:
                        result: Result = stop.value
                        return result
                    self._check_if_due()
                    if self.is_down(name):
                        raise self._build_down_error(name)
                    yield pause
        finally:
            del self._steps[name]

    def is_down(self, name: str) -> bool:
        return len(self._failures.get(name, ())) >= len(SSH_TIMEOUTS_S)

    def has_rebooted_since(self, name: str, moment: float) -> bool:
        """Return whether the host has certainly started after this time of the monotonic clock."""
        return self._boot_times.get(name, -math.inf) > moment

    def is_minion_unresponsive(self, name: str) -> bool:
        return self._missed_pings[name] >= salt_minions.MAX_PING_ATTEMPTS

    def record_unique(self, times: Mapping[str, float]) -> None:
        """Let the next steps know when each of these names was found on only one machine."""
        self._surveys |= {name: (duplicates.Survey(), time) for name, time in times.items()}

    def ensure_only_host(self, node: NodeSpec, step: str, must_respond: bool) -> Task[None]:
        """Raise ConflictError if another machine uses the node's name.

        Unless it ``must_respond``, a minion may be down, because the deployment will repair it.
        """
        run = self._run
        deadline = run.clock.monotonic() + minion_key.RESPONSE_TIMEOUT_S

        def check() -> Task[None]:
            for attempt in itertools.count(1):
                try:
                    survey = yield from self._survey(node)
                except UnreachableError:
                    # A busy master can fail to publish a job.
                    if run.clock.monotonic() > deadline:
                        raise
                else:
                    survey.ensure_no_conflict(node, step)
                    may_be_down = not must_respond and attempt >= salt_minions.MAX_PING_ATTEMPTS
                    if may_be_down or node.name not in survey.unresponsive:
                        return
                run.ensure_not_stopped()
                if run.clock.monotonic() > deadline:
                    raise DeployError(
                        f"cannot {step} the node: its minion does not respond",
                        code="minion-unresponsive",
                        hint=Hint("to install it again: ", run.build_command()),
                    )
                yield MAX_SURVEY_AGE_S

        return self.run_while_up(node.name, step, check())

    def _survey(self, node: NodeSpec) -> Task[duplicates.Survey]:
        run, name = self._run, node.name
        if not run.cluster.keys().is_accepted(name):
            return duplicates.find_duplicates(run.cluster, {name: node.address})
        if name in self._surveys:
            survey, surveyed_at = self._surveys[name]
            if run.clock.monotonic() - surveyed_at < MAX_SURVEY_AGE_S:
                return survey
        self._awaiting_survey[name] = node.address
        yield NEXT_TURN
        if name in self._awaiting_survey:
            awaiting = dict(self._awaiting_survey)
            slow = {each: awaiting.pop(each) for each in self._slow_minions & awaiting.keys()}
            # The others go last, so that their result is still recent.
            self._search(slow, SLOW_SURVEY_TIMEOUT_S)
            self._search(awaiting, salt_minions.FIRST_RETURN_TIMEOUT_S)
            self._awaiting_survey = {}
        # The step began before this pause.
        run.lock.check()
        return self._surveys[name][0]

    def _search(self, addresses: Mapping[str, str], timeout_s: float) -> None:
        if not addresses:
            return
        run = self._run
        with run.keep_alive():
            survey = duplicates.find_duplicates(run.cluster, addresses, timeout_s=timeout_s)
        self._surveys |= dict.fromkeys(addresses, (survey, run.clock.monotonic()))

    def _check_if_due(self) -> None:
        run = self._run
        if run.clock.monotonic() < self._next_check:
            return
        names = {name for name in self._steps if not self.is_down(name)}
        try:
            with run.keep_alive():
                errors = self._connect(names - self._read_uptimes(names))
        except UnreachableError as error:
            log.debug("cannot check the hosts: %s", error.message)
            errors = {}
        for name in sorted(names):
            earlier = self._failures.pop(name, [])
            if name in errors:
                self._failures[name] = [*earlier, errors[name]]
        self._next_check = run.clock.monotonic() + CHECK_INTERVAL_S

    def _read_uptimes(self, names: Collection[str]) -> set[str]:
        """Record when each host has started, and return the minions that respond."""
        run = self._run
        accepted = sorted(filter(run.cluster.keys().is_accepted, names))
        if not accepted:
            return set()
        late = self._ping_job.read_late_returns(accepted)
        prompt = self._ping_job.send(accepted)
        self._slow_minions = late.keys() - prompt.keys()
        returns = late | prompt
        for name, each in returns.items():
            if (uptime_s := uptime.parse_uptime(each.value)) is not None:
                # The minion has read its uptime at some point after the job was sent.
                boot_time = each.sent_at - uptime_s
                self._boot_times[name] = max(boot_time, self._boot_times.get(name, boot_time))
        for name in accepted:
            was_unresponsive = self.is_minion_unresponsive(name)
            self._missed_pings[name] = 0 if name in returns else self._missed_pings[name] + 1
            if self.is_minion_unresponsive(name) != was_unresponsive:
                message = "its minion responds again" if was_unresponsive else UNRESPONSIVE_MINION
                run.progress(name, self._steps[name], message)
        return set(returns)

    def _connect(self, names: Collection[str]) -> dict[str, UnreachableError]:
        """Return the error of each host that does not react to an SSH connection."""
        if not names:
            return {}
        access = roster.build_settings(self._run.cluster.opts, self._settings)
        targets = roster.build_ssh_targets(list(map(self._settings.node, sorted(names))), access)

        def log_in(target: Target) -> object:
            # sshd and fail2ban penalize clients that connect without logging in.
            timeout_s = SSH_TIMEOUTS_S[len(self._failures.get(target.name, ()))]
            return self._run.cluster.ssh().run(target, ["true"], timeout=timeout_s)

        results = process.run_on_all(targets, log_in, self._settings.ssh_parallel)
        return {
            name: result
            for name, result in results.items()
            if isinstance(result, UnreachableError) and result.cause in NO_CONNECTION_CAUSES
        }

    def _build_down_error(self, name: str) -> DeployError:
        return DeployError(
            "its host is down: it responds to neither Salt nor SSH",
            code=HOST_DOWN_CODE,
            node=name,
            problems=[to_notice(self._failures[name][-1].message)],
            hint=Hint(
                "start the host or repair its network, and run the same command again; if it is"
                " permanently off: ",
                build_command("remove_node", name, force=True),
            ),
        )
