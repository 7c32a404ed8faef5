"""Trust a prepared host only while a run works on it.

An accepted minion can ask the CA for certificates, and gets the jobs of MetalK8s's upgrade, which
fails if it is off. So between two runs, the minion is stopped and the master only holds its key.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace

from metalk8s_expand.cluster.config.preflight import CheckName
from metalk8s_expand.cluster.config.settings import Settings
from metalk8s_expand.cluster.hosts import duplicates, minion_key, prepared_hosts, roster
from metalk8s_expand.cluster.nodes.spec import NodeSpec
from metalk8s_expand.operations.expansion.planning.plan import Plan
from metalk8s_expand.operations.preflight import trials
from metalk8s_expand.operations.preflight.findings import (
    Finding,
    PreflightResult,
    describe_other_machine,
)
from metalk8s_expand.operations.preflight.hosts import add_minion_checks
from metalk8s_expand.platform.console.formatting import format_first_names
from metalk8s_expand.platform.errors import UnreachableError
from metalk8s_expand.platform.messages import Command, Hint, Notice, label_with_node
from metalk8s_expand.platform.salt.fingerprint import compute_fingerprint
from metalk8s_expand.platform.salt.minions import PING, RepeatedJob
from metalk8s_expand.platform.ssh import process
from metalk8s_expand.runs.context import RunContext
from metalk8s_expand.runs.steps import StepName

IDENTIFY_COMMAND = ("cat", "/etc/machine-id", minion_key.PUBLIC_KEY_PATH)
# Neither a reload of systemd nor the start itself has to hold up the other checks.
START_COMMAND = ("systemctl", "enable", "--now", "--no-reload", "--no-block", "salt-minion")
STOP_COMMAND = ("systemctl", "disable", "--now", "salt-minion")
# systemd kills a service that has not stopped after 90 seconds.
STOP_TIMEOUT_S = 120.0
# A ping is lost if it is sent before the minion has connected.
PING_TIMEOUT_S = 1.0
POLL_INTERVAL_S = 0.05
# A minion that waits for the acceptance of its key asks again every ten seconds.
KEY_REQUEST_S = 15.0


class Resumption:
    """Brings back the minions of a plan's prepared hosts.

    Each one that starts makes the master compile a pillar, so only ``ssh_parallel`` do at a time.
    """

    def __init__(self, run: RunContext, settings: Settings, plan: Plan) -> None:
        self._run = run
        self._settings = settings
        self.nodes = {
            each.name: each.node
            for each in plan.nodes
            if each.is_prepared and each.has_step(StepName.DEPLOY)
        }
        self._preparations = prepared_hosts.read(run.cluster, {}, self.nodes)
        self._queued = list(self.nodes)
        self._starting: set[str] = set()
        self._failures: dict[str, Finding] = {}
        # A running copy would have sent the key of these hosts, so they need no other search.
        self._unique: set[str] = set()
        # When the minion of each unique host responded, by the monotonic clock.
        self.unique_at: dict[str, float] = {}

    def start(self) -> None:
        """Start the next minions, without waiting for them."""
        run = self._run
        count = self._settings.ssh_parallel - len(self._starting)
        names, self._queued = self._queued[:count], self._queued[count:]
        machine_ids, unreachable = _identify(run, self._settings, self._select(names))
        self._fail(unreachable)
        for name, machine_id in machine_ids.items():
            if machine_id is None or self._preparations[name].has_other_machine_id(machine_id):
                self._failures[name] = describe_other_machine(name)
        self._reject_copied(self._select_requested(names))
        trusted = self._select(names)
        for node in trusted:
            run.lock.check()
            run.trusted_hosts[node.name] = node
            if not run.cluster.keys().is_accepted(node.name):
                self._unique.add(node.name)
                run.cluster.keys().accept(node.name)
        results, unreachable = _run_on_hosts(run, self._settings, trusted, START_COMMAND)
        self._fail(unreachable)
        for name, result in results.items():
            if result.returncode:
                self._give_up(name, f"its minion cannot be started: {result.stderr.strip()}")
            else:
                self._starting.add(name)

    def finish(self, hosts: PreflightResult) -> PreflightResult:
        """Wait for the minions of the hosts that have passed, and add the checks that need them."""
        run = self._run
        failed = set(hosts.failed)
        self._queued = [name for name in self._queued if name not in failed]
        self._starting -= failed
        self._wait_for_minions()
        findings = [each for name, each in self._failures.items() if name not in failed]
        failed.update(self._failures)
        passed = [node for name, node in self.nodes.items() if name not in failed]
        hosts = replace(hosts, findings=(*hosts.findings, *findings))
        if not passed:
            return hosts
        hosts = add_minion_checks(
            run.cluster, hosts, passed, self._preparations, unique=self._unique
        )
        return replace(hosts, elapsed=run.clock.now() - hosts.started)

    def _wait_for_minions(self) -> None:
        run = self._run
        ping = RepeatedJob(run.cluster.minions(), run.clock, PING, timeout_s=PING_TIMEOUT_S)
        progressed_at = run.clock.monotonic()
        while self._starting or self._queued:
            self.start()
            returns = ping.read_late_returns(self._starting) or ping.send(self._starting)
            now = run.clock.monotonic()
            self._starting -= returns.keys()
            self.unique_at |= dict.fromkeys(self._unique.intersection(returns), now)
            if returns:
                progressed_at = now
            elif now - progressed_at < minion_key.RECONNECT_TIMEOUT_S:
                run.stoppable_clock.sleep(POLL_INTERVAL_S)
            else:
                for name in sorted(self._starting):
                    self._give_up(name, "its minion does not respond")
                self._starting.clear()
                progressed_at = now

    def _select(self, names: Sequence[str]) -> list[NodeSpec]:
        return [self.nodes[name] for name in names if name not in self._failures]

    def _select_requested(self, names: Sequence[str]) -> list[str]:
        """Return the hosts whose held key some machine has asked the master to accept."""
        keys = self._run.cluster.keys()
        return [
            name
            for name in names
            if name not in self._failures and not keys.is_accepted(name)
            if any(_is_known_key(self._run, name, key) for key in keys.read_unaccepted(name))
        ]

    def _reject_copied(self, names: Sequence[str]) -> None:
        """Find out whether the requests go on without the hosts' own minions.

        To answer a job instead, a copy would have to be trusted, and may take a minute to start.
        """
        if not names:
            return
        run = self._run
        message = f"checking which machine has sent the key of {format_first_names(names)}"
        run.progress("", StepName.PREFLIGHT, message)
        self._fail(_stop_minions(run, self._settings, self._select(names)))
        run.cluster.keys().delete_requests(names)
        run.stoppable_clock.sleep(KEY_REQUEST_S)
        hint = Hint(
            "find that copy among the clients of the master's port 4506, power it off and reinstall"
            " it; then run: ",
            run.build_command(),
        )
        for name in self._select_requested(names):
            found = "another machine keeps sending its minion key to the master"
            check, wanted = CheckName.STALE_NODE.value, "one machine with this name"
            self._failures[name] = Finding(
                name, check, found, wanted, hint, code=duplicates.COPY_CODE
            )

    def _give_up(self, name: str, cause: str) -> None:
        """Let the next run prepare the host again, which repairs its minion."""
        machine_id = self._preparations[name].machine_id
        prepared_hosts.mark_started(self._run.cluster, self.nodes[name], machine_id)
        self._fail({name: cause})

    def _fail(self, causes: Mapping[str, str]) -> None:
        for name, cause in causes.items():
            hint = Hint("try again: ", self._run.build_command())
            self._failures[name] = Finding(
                name, trials.CHECK, cause, "a working minion", hint, code="minion-unresponsive"
            )


def suspend(run: RunContext, settings: Settings) -> list[Notice]:
    """Let the hosts wait that the run has trusted, but has not begun to deploy. Return warnings.

    This comes at the end of a run, because Salt then has every minion authenticate again.
    """
    cluster = run.cluster
    trusted = [
        name
        for name in run.trusted_hosts
        if prepared_hosts.has_record(cluster, name) and cluster.keys().is_accepted(name)
    ]
    # The next run has to ask the minion whether its job is still running.
    with_job = {name for name, step in run.journal.record.steps.items() if step.job}
    busy = [name for name in trusted if name in run.busy or name in with_job]
    warnings = list(map(prepared_hosts.describe_trusted, busy))
    if idle := sorted(set(trusted).difference(busy)):
        run.progress("", StepName.PREPARE, f"stopping the minions of {format_first_names(idle)}")
        with run.keep_alive():
            # A running minion would send its key again.
            failures = _stop_minions(run, settings, [run.trusted_hosts[name] for name in idle])
            run.lock.check()
            prepared_hosts.hold_keys(cluster, idle)
        for name, cause in failures.items():
            message = Hint(
                f"the master no longer trusts its minion, but could not stop it: {cause}; leave its"
                " key pending, and run as root on the prepared host: ",
                Command(" ".join(STOP_COMMAND)),
            )
            warnings.append(label_with_node("minion-not-stopped", name, message))
    return warnings


def _stop_minions(run: RunContext, settings: Settings, nodes: Sequence[NodeSpec]) -> dict[str, str]:
    """Return why some were not stopped. A host may be unchecked, and turn out to be a node."""
    machine_ids, failures = _identify(run, settings, nodes)
    for name, machine_id in machine_ids.items():
        if machine_id is None:
            failures[name] = "its SSH settings lead to a machine with another key"
    run.lock.check()
    nodes = [node for node in nodes if node.name not in failures]
    results, unreachable = _run_on_hosts(run, settings, nodes, STOP_COMMAND, STOP_TIMEOUT_S)
    failures |= {name: each.stderr.strip() for name, each in results.items() if each.returncode}
    return failures | unreachable


def _identify(
    run: RunContext, settings: Settings, nodes: Sequence[NodeSpec]
) -> tuple[dict[str, str | None], dict[str, str]]:
    """Return each host's machine ID, or None if it has another key; and the unreachable hosts."""
    results, unreachable = _run_on_hosts(run, settings, nodes, IDENTIFY_COMMAND)
    machine_ids = {}
    for name, result in results.items():
        machine_id, _, public_key = result.stdout.partition("\n")
        machine_ids[name] = machine_id if _is_known_key(run, name, public_key) else None
    return machine_ids, unreachable


def _is_known_key(run: RunContext, name: str, public_key: str) -> bool:
    known = run.cluster.keys().public_key(name)
    return known is not None and compute_fingerprint(known[1]) == compute_fingerprint(public_key)


def _run_on_hosts(
    run: RunContext,
    settings: Settings,
    nodes: Sequence[NodeSpec],
    command: Sequence[str],
    extra_s: float = 0.0,
) -> tuple[dict[str, process.ProcessResult], dict[str, str]]:
    """Return the results of the hosts that were reached, and why the others were not."""
    if not nodes:
        return {}, {}
    targets = roster.build_ssh_targets(nodes, roster.build_settings(run.cluster.opts, settings))
    outcomes = process.run_on_all(
        targets,
        lambda target: run.cluster.ssh().run(target, command, settings.ssh_timeout + extra_s),
        settings.ssh_parallel,
    ).items()
    return (
        {name: each for name, each in outcomes if not isinstance(each, UnreachableError)},
        {name: each.message for name, each in outcomes if isinstance(each, UnreachableError)},
    )
