"""Trust a prepared host only while a run works on it.

An accepted minion can ask the CA for certificates, and gets the jobs of MetalK8s's upgrade, which
fails if it is off. So between two runs, the minion is stopped and the master only holds its key.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from metalk8s_expand.cluster.config.preflight import CheckName
from metalk8s_expand.cluster.config.settings import Settings
from metalk8s_expand.cluster.hosts import minion_key, prepared_hosts, roster
from metalk8s_expand.cluster.nodes.spec import NodeSpec
from metalk8s_expand.operations.expansion.planning.plan import Plan
from metalk8s_expand.operations.preflight import trials
from metalk8s_expand.operations.preflight.findings import Finding, PreflightResult
from metalk8s_expand.operations.preflight.hosts import add_minion_checks
from metalk8s_expand.platform.console.formatting import format_first_names
from metalk8s_expand.platform.errors import UnreachableError
from metalk8s_expand.platform.messages import Command, Hint, Problem, build_command, label_with_node
from metalk8s_expand.platform.salt.fingerprint import compute_fingerprint
from metalk8s_expand.platform.salt.minions import PING, RepeatedJob
from metalk8s_expand.platform.ssh import process
from metalk8s_expand.platform.ssh.target import Target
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
RECONNECT_S = 12.0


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
        # A running copy would have sent its key. These hosts have none, and need no other search.
        self._unique: set[str] = set()
        self._copies_connected_at = 0.0
        # When the minion of each unique host responded, by the monotonic clock.
        self.unique_at: dict[str, float] = {}

    def start(self) -> None:
        """Start the next minions, without waiting for them."""
        count = self._settings.ssh_parallel - len(self._starting)
        names, self._queued = self._queued[:count], self._queued[count:]
        keys = self._run.cluster.keys()
        identities = self._run_command(names, IDENTIFY_COMMAND)
        same = [name for name, text in identities.items() if self._verify_identity(name, text)]
        for name in same:
            self._run.lock.check()
            self._run.trusted_hosts[name] = self.nodes[name]
            if keys.is_accepted(name):
                continue
            if keys.read_unaccepted(name):
                self._copies_connected_at = self._run.clock.monotonic() + RECONNECT_S
            else:
                self._unique.add(name)
            keys.accept(name)
        self._starting.update(self._run_command(same, START_COMMAND))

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
        run.stoppable_clock.sleep(max(0.0, self._copies_connected_at - run.clock.monotonic()))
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

    def _verify_identity(self, name: str, output: str) -> bool:
        machine_id, _, public_key = output.partition("\n")
        preparation = self._preparations[name]
        is_same = compute_fingerprint(public_key) == preparation.key
        if is_same and not preparation.has_other_machine_id(machine_id):
            return True
        self._failures[name] = Finding(
            name,
            CheckName.STALE_NODE.value,
            "another minion key or machine ID",
            "the machine that was prepared",
            Hint("correct the address, or start over: ", build_command("remove_node", name)),
            code="stale-node-name-taken",
        )
        return False

    def _run_command(self, names: Sequence[str], command: Sequence[str]) -> dict[str, str]:
        """Return the output of the hosts on which the command has succeeded."""
        nodes = [self.nodes[name] for name in names]
        outputs = {}
        for name, result in _run_on_hosts(self._run, self._settings, nodes, command).items():
            if isinstance(result, UnreachableError):
                self._fail(name, result.message)
            elif result.returncode:
                self._give_up(name, f"its minion cannot be started: {result.stderr.strip()}")
            else:
                outputs[name] = result.stdout
        return outputs

    def _give_up(self, name: str, cause: str) -> None:
        """Let the next run prepare the host again, which repairs its minion."""
        prepared_hosts.mark_started(self._run.cluster, self.nodes[name])
        self._fail(name, cause)

    def _fail(self, name: str, cause: str) -> None:
        hint = Hint("try again: ", self._run.build_command())
        self._failures[name] = Finding(
            name, trials.CHECK, cause, "a working minion", hint, code="minion-unresponsive"
        )


def suspend(run: RunContext, settings: Settings) -> list[Problem]:
    """Let the hosts wait that the run has trusted, but has not begun to deploy. Return warnings.

    This comes at the end of a run, because Salt then has every minion authenticate again.
    """
    cluster = run.cluster
    nodes = [
        node
        for name, node in run.trusted_hosts.items()
        if prepared_hosts.has_record(cluster, name) and cluster.keys().is_accepted(name)
        # The next run has to ask the minion whether a job of this one is still running.
        if run.journal.record.get(name).step is None
    ]
    if not nodes:
        return []
    names = [node.name for node in nodes]
    run.lock.check()
    run.progress("", StepName.PREPARE, f"stopping the minions of {format_first_names(names)}")
    with run.keep_alive():
        # A running minion would send its key again.
        results = _run_on_hosts(run, settings, nodes, STOP_COMMAND, STOP_TIMEOUT_S)
        run.lock.check()
        prepared_hosts.hold_keys(cluster, names)
    return [
        _describe_running_minion(name, result)
        for name, result in results.items()
        if isinstance(result, UnreachableError) or result.returncode
    ]


def _describe_running_minion(
    name: str, result: process.ProcessResult | UnreachableError
) -> Problem:
    cause = result.message if isinstance(result, UnreachableError) else result.stderr.strip()
    message = Hint(
        f"the master no longer trusts its minion, but could not stop it: {cause}; do not accept"
        " its key, and run as root on the host: ",
        Command(" ".join(STOP_COMMAND)),
    )
    return label_with_node("minion-not-stopped", name, message)


def _run_on_hosts(
    run: RunContext,
    settings: Settings,
    nodes: Sequence[NodeSpec],
    command: Sequence[str],
    timeout_s: float = 0.0,
) -> dict[str, process.ProcessResult | UnreachableError]:
    if not nodes:
        return {}
    targets = roster.build_ssh_targets(nodes, roster.build_settings(run.cluster.opts, settings))

    def run_on_host(target: Target) -> process.ProcessResult:
        return run.cluster.ssh().run(target, command, settings.ssh_timeout + timeout_s)

    return process.run_on_all(targets, run_on_host, settings.ssh_parallel)
