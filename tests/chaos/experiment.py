"""Run an experiment and evaluate the outcome.

The steps are: restore the snapshot of the base, start the workload, expand, inject the fault,
recover as an operator would, and check the invariants. A run with several cases injects their
faults one after another into the same expansion. If a fault terminates that expansion, the next
fault goes into a new one. The cases of a replacement run ``replace_node`` in place of ``expand``.
Those of a preparation run ``prepare``, and then an ``expand`` without faults.
"""

from __future__ import annotations

import json
import shutil
import subprocess
import sys
import time
from collections import deque
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, nullcontext, suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

from tests.chaos import (
    faults,
    https,
    invariants,
    lab_hosts,
    lab_snapshots,
    linearizability,
    replacements,
)
from tests.chaos.cases import ADDRESSES, Case, pillar
from tests.chaos.diagnostics import keep
from tests.chaos.event_log import Board
from tests.chaos.faults import Scene
from tests.chaos.lab_hosts import ChaosError
from tests.chaos.linearizability import Operation
from tests.chaos.paths import Place, tree
from tests.chaos.processes import Events, Process, beside
from tests.chaos.results import BAD, GOOD, MISSED
from tests.chaos.trigger import EVENT, RUNNER
from tests.lab import preparation, proxies

TRIGGER_S = 900.0
RUNNER_S = 1200.0
SETTLE_S = 240.0
ATTEMPTS = 3
BETWEEN_S = 15.0
LOOK_S = 90.0
DEPLOYMENT_FAILED = 8
# The nonzero exit codes allowed for the last expand, by kind of fault. Currently there are none.
REFUSALS: dict[str, frozenset[int]] = {}


def make(cases: Sequence[Case], place: Place) -> list[dict[str, Any]]:
    """Run the cases one after another in a single run, and return their results.

    A case whose trigger never fired has no result. If no trigger fired at all, the first case is
    reported as ``missed``. An error in the harness also fails the run. The first result holds the
    data of the whole run.
    """
    first = cases[0]
    evidence = place.evidence(first.name)
    shutil.rmtree(evidence, ignore_errors=True)
    evidence.mkdir(parents=True)
    scene = Scene(first, Board(evidence / "heard.log"), evidence)
    started = time.monotonic()
    result: dict[str, Any] = {}
    try:
        with _credentials(place):
            violations = _run(cases, scene, place, result)
        problems = [*scene.problems, *violations]
    except Exception as error:
        problems = [*scene.problems, f"{type(error).__name__}: {error}"]
        scene.came = scene.came or [first]
    outcome = GOOD if scene.came else MISSED
    if problems:
        outcome = BAD
    if not scene.came:
        problems.append(f"the moment never came: {first.trigger}")
    result |= {
        "problems": problems,
        "notes": scene.notes,
        "took": round(time.monotonic() - started, 1),
    }
    result |= {
        kind: sum(line.startswith(f"{kind.upper()}:") for line in problems)
        for kind in ("lost", "split")
    }
    reported_cases = scene.came or [first]
    results = [
        {
            "name": case.name,
            "kind": case.kind,
            "seed": case.seed,
            "case": case.as_dict(),
            "outcome": outcome,
        }
        for case in reported_cases
    ]
    results[0] |= result
    for later_result in results[1:]:
        later_result["within"] = reported_cases[0].name
    if outcome == GOOD:
        shutil.rmtree(evidence)
    else:
        results[0]["evidence"] = str(evidence)
        keep(evidence, results[0])
    return results


def _run(cases: Sequence[Case], scene: Scene, place: Place, result: dict[str, Any]) -> list[str]:
    """Inject the faults and return the violated invariants."""
    case = scene.case
    faults.mend()
    lab_snapshots.begin(case.base, case.hosts)
    if case.replacement and case.replacement.is_reinstalled:
        lab_hosts.lab("reset", case.replacement.host)
        _settled(scene)
    lab_hosts.declare(pillar(case.declared, case.addresses))
    _record_identity(scene)
    _copy_keys(place)
    start_revision = int(_in_network(place, "revision", _places(case.members[:1])))
    scene.note("begun")
    try:
        with _clients(scene, place, start_revision):
            waiting = deque(cases)
            while waiting:
                _expanded(scene, waiting)
                _settled(scene)
                _record_identity(scene)
                _check_for_stray_learner(scene, place)
                if scene.main.process.code == 0:
                    break
            _finished(scene)
            if case.prepares and scene.runners[-1].process.code == 0:
                _check_preparation(scene, place)
                scene.case = replace(scene.case, prepares=False)
                _finished(scene)
            if case.replacement and scene.runners[-1].process.code == 0:
                # Repeating a replacement that has succeeded must not remove the new node either.
                _finished(scene)
    finally:
        faults.mend()
        result["attempts"] = [runner.outcome() for runner in scene.runners]
        result["identities"] = scene.identities
        result["manual"] = int(not result["attempts"] or result["attempts"][-1]["code"] != 0)
    return _judged(scene, place, start_revision, result)


def _expanded(scene: Scene, waiting: deque[Case]) -> None:
    """Run one expansion to its end, injecting the faults of the waiting cases.

    Remove each case whose trigger fired from ``waiting``. The first case is always removed.
    """
    with ExitStack() as stack:
        if any(case.trigger.source == EVENT for case in waiting):
            stack.callback(Events(scene.board).close)
        first = scene.case = waiting[0]
        stack.enter_context(faults.PREPARED.get(first.kind, lambda _: nullcontext())(scene))
        since = time.monotonic()
        main = scene.expand(*(["wait_s=90"] if scene.runners else []), source=RUNNER)
        stack.callback(_ended, scene)
        while scene.board.wait(scene.case.trigger, since, TRIGGER_S, main.process.ended):
            scene.note(f"{scene.case.kind} after {time.monotonic() - since:.1f} s")
            with faults.made(scene):
                pass
            scene.note("healed")
            scene.came.append(waiting.popleft())
            since = time.monotonic()
            if main.killed or main.process.ended() or not waiting:
                break
            scene.case = waiting[0]
        else:
            scene.note(f"the moment of {scene.case.name} did not come")
            if scene.case is first:
                waiting.popleft()
        _await_end(scene)


def _await_end(scene: Scene) -> None:
    for runner in list(scene.runners):
        if not runner.wait(RUNNER_S):
            scene.problems.append(f"expand {runner.number} had not ended after {RUNNER_S:.0f} s")
            runner.kill(jobs=True)


def _ended(scene: Scene) -> None:
    """Kill all runners that still run: no process may outlive its run."""
    for runner in scene.runners:
        if not runner.process.ended():
            with suppress(ChaosError):
                runner.kill(jobs=True)
            runner.process.kill()


def _settled(scene: Scene) -> None:
    """Wait until the hosts, the master and the API are up, as an operator would before a retry.

    Start any host that is down and record it as a problem. Fix nothing else.
    """
    for name in scene.case.hosts:
        if not lab_hosts.is_up(name):
            scene.problems.append(f"{name} was down")
            lab_hosts.start(name)
    lab_hosts.until("the Salt master", lab_hosts.master_problem, SETTLE_S)
    lab_hosts.until(
        "the API",
        lambda: "" if lab_hosts.kubectl("get", "--raw", "/readyz").strip() == "ok" else "not ready",
        SETTLE_S,
    )


def _record_identity(scene: Scene) -> None:
    if scene.case.replacement:
        scene.identities.append(replacements.read_identity(scene.case.replacement))


def _check_replacement(scene: Scene) -> list[str]:
    """Check that the old host was wiped, and that the new one never was."""
    if not scene.case.replacement:
        return []
    return [
        *invariants.identity_problems(scene.identities),
        *replacements.check_old_host(scene.case.replacement),
    ]


def _check_preparation(scene: Scene, place: Place) -> None:
    """Record a problem unless the new host is prepared, and the cluster is unchanged."""
    case = scene.case
    scene.problems += invariants.node_problems(lab_hosts.get("nodes"), case.members)
    members = json.loads(_in_network(place, "members", _places(case.members[:1])))
    if len(members) != len(case.members):
        scene.problems.append(f"prepare changed the members of etcd: {members}")
    if output := lab_hosts.shell(case.newcomer, preparation.PRINT_PROBLEMS):
        scene.problems.append(f"{case.newcomer} after prepare: {output}")


def _check_proxies(case: Case) -> list[str]:
    """Check that the running API proxy of each node that was there before uses every API server."""
    expected = sorted(case.addresses[name] for name in case.voters)
    problems = []
    for name in case.members:
        process = lab_hosts.on(name, "bash", "-c", proxies.PRINT_USED_SERVERS, check=False)
        if (used := process.stdout.split()) != expected:
            problems.append(f"the API proxy of {name} uses {used}, not {expected}")
    return problems


def _check_for_stray_learner(scene: Scene, place: Place) -> None:
    """Record a problem if a run that reported a failed deployment on MetalK8s left a learner."""
    if tree() != "134" or scene.main.process.code != DEPLOYMENT_FAILED:
        return
    members = json.loads(_in_network(place, "members", _places(scene.case.members[:1])))
    scene.note(f"members after the failed deployment: {members}")
    if set(members.values()) != {"voter"}:
        scene.problems.append(f"a failed deployment left a learner: {members}")


def _finished(scene: Scene) -> None:
    """Run the same command again until it succeeds, at most three times."""
    for number in range(ATTEMPTS):
        runner = scene.expand("wait_s=90")
        if not runner.wait(RUNNER_S):
            scene.problems.append(f"expand {runner.number} had not ended after {RUNNER_S:.0f} s")
            runner.kill(jobs=True)
            runner.wait(30)
        scene.note(f"expand {runner.number} ended with {runner.process.code}")
        _record_identity(scene)
        if runner.process.code == 0 or number == ATTEMPTS - 1:
            return
        time.sleep(BETWEEN_S)


@contextmanager
def _clients(scene: Scene, place: Place, start: int) -> Iterator[None]:
    """Run writers and watchers for all current and future members during the ``with`` block."""
    voters = _places(scene.case.voters, scene.case.addresses)
    servers = list(voters)
    replacement = scene.case.replacement
    if replacement and not replacement.is_reinstalled:
        # The writes that the departing API server acknowledges must survive too.
        servers.append(f"old={ADDRESSES[replacement.old]}")
    running: list[Process] = []
    try:
        key_options = ["--keys", str(place.keys)]
        watch_arguments = [
            "watch",
            *key_options,
            "--log",
            str(scene.evidence / "seen.jsonl"),
            "--start",
            str(start),
            *voters,
        ]
        running.append(beside(scene.board, "member", "etcd_state", *watch_arguments))
        running.append(
            beside(
                scene.board,
                "writer",
                "workload",
                *key_options,
                "--log",
                str(scene.evidence / "operations.jsonl"),
                *servers,
            )
        )
        yield
    finally:
        for process in reversed(running):
            if not process.close_input():
                process.kill()


def _judged(scene: Scene, place: Place, start: int, result: dict[str, Any]) -> list[str]:
    case = scene.case
    operations = [
        linearizability.operation(record) for record in _lines(scene.evidence / "operations.jsonl")
    ]
    watched_events = [
        (record["member"], linearizability.event(record))
        for record in _lines(scene.evidence / "seen.jsonl")
    ]
    output = _in_network(
        place, "collect", _places(case.voters, case.addresses), "--start", str(start)
    )
    (scene.evidence / "members.json").write_text(output)
    etcd_data = json.loads(output)
    result |= _figures(operations)
    return [
        *invariants.attempt_problems(result["attempts"], REFUSALS.get(case.kind, frozenset())),
        *linearizability.problems(
            operations, invariants.member_histories(etcd_data), watched_events
        ),
        *invariants.etcd_problems(etcd_data, case.voters),
        *_looked(case),
        *_check_replacement(scene),
        *([] if result["writes"] else ["no write was ever acknowledged"]),
    ]


def _figures(operations: list[Operation]) -> dict[str, Any]:
    return {
        "writes": len(linearizability.acknowledged(operations)),
        "operations": linearizability.counts(operations),
        "pause": round(linearizability.longest_pause(operations), 2),
    }


def _looked(case: Case) -> list[str]:
    """Return the problems of the cluster; give the kubelets up to 90 seconds to report Ready."""
    checker, deadline = invariants.Look(case.declared), time.monotonic() + LOOK_S
    while (problems := checker.problems() + _check_proxies(case)) and time.monotonic() < deadline:
        time.sleep(3)
    return problems


def _places(names: tuple[str, ...], addresses: Mapping[str, str] = ADDRESSES) -> list[str]:
    return [f"{name}={addresses[name]}" for name in names]


def _in_network(place: Place, what: str, members: list[str], *more: str) -> str:
    """Return the output of ``tests.chaos.etcd_state``; raise ``ChaosError`` if it fails."""
    argv = [
        sys.executable,
        "-m",
        "tests.chaos.etcd_state",
        what,
        "--keys",
        str(place.keys),
        *more,
        *members,
    ]
    process = subprocess.run(
        lab_hosts.inside(argv),
        capture_output=True,
        text=True,
        timeout=600,
        check=False,
        cwd=lab_hosts.REPOSITORY,
    )
    if process.returncode:
        raise ChaosError(
            f"members {what}: exit code {process.returncode}\n{process.stderr[-3000:]}"
        )
    return process.stdout


def _lines(path: Path) -> Iterator[dict[str, Any]]:
    """Yield the JSON lines that a process wrote; skip a truncated last line."""
    for line in path.read_text().splitlines() if path.exists() else ():
        try:
            yield json.loads(line)
        except ValueError:
            continue


@contextmanager
def _credentials(place: Place) -> Iterator[None]:
    """Create the directory for client certificates, and delete it at the end of the run."""
    shutil.rmtree(place.keys, ignore_errors=True)
    place.keys.mkdir(parents=True, mode=0o700)
    try:
        yield
    finally:
        shutil.rmtree(place.keys, ignore_errors=True)


def _copy_keys(place: Place) -> None:
    for kind, paths in https.CREDENTIALS.items():
        (place.keys / kind).mkdir(mode=0o700)
        for name, path in zip(https.FILES, paths, strict=True):
            target = place.keys / kind / name
            target.touch(mode=0o600)
            target.write_text(lab_hosts.on(lab_hosts.BOOTSTRAP, "cat", path).stdout)
