"""Run every case that has not yet passed with the current code, and print a summary table.

The command is ``python -m tests.chaos``. Its exit code is 1 if any case has not passed.
"""

from __future__ import annotations

import argparse
import os
import sys
import time
from collections import deque
from collections.abc import Sequence
from datetime import datetime, timezone
from typing import Any

from tests.chaos import cases as schedule
from tests.chaos import paths as places
from tests.chaos.cases import Case
from tests.chaos.paths import PROVEN, Place
from tests.chaos.results import GOOD, Results, all_good, chains, remaining, summary

FIRST_SEED, RANDOM_RUNS, SHORT_RUNS = 1, 30, 2
# The maximum number of boundaries in one run. They are spaced far apart, because the kubelet
# doubles its back-off after each crash of a container: from ten seconds to five minutes for the
# sixth crash. Killing the runner crashes no container.
CHAIN, CHAINS = 6, {schedule.MASTER_KILLED: 4, schedule.RUNNER_KILLED: 9}


def main(arguments: Sequence[str]) -> int:
    """Run the cases. Return 0 if all passed, 1 if any did not, and 2 for an unknown name."""
    options = parser().parse_args(arguments)
    if places.tree() not in schedule.BOUNDARIES:
        parser().error(f"LAB_TREE is {places.tree()}: write {' or '.join(schedule.BOUNDARIES)}")
    try:
        cases = chosen(options)
    except KeyError as error:
        print(
            f"there is no run {error}; those there are: python -m tests.chaos --list",
            file=sys.stderr,
        )
        return 2
    if options.list:
        print("\n".join(map(str, cases)))
        return 0
    place, code = places.from_environment(), places.fingerprint(PROVEN)
    results = Results(place.results)
    started_at = datetime.now(timezone.utc).isoformat()
    if not options.summary:
        make_all(
            cases if options.again else remaining(cases, results.of(code)),
            place,
            code,
            results,
            options,
        )
    latest_results = results.of(code)
    if options.again:
        latest_results = {
            name: result for name, result in latest_results.items() if result["begun"] >= started_at
        }
    print(
        f"\ncommit {places.commit()}, code {code}, results"
        f" {place.results}\n\n{summary(cases, latest_results)}"
    )
    return 0 if all_good(cases, latest_results) else 1


def parser() -> argparse.ArgumentParser:
    """Build the command-line parser."""
    argument_parser = argparse.ArgumentParser(prog="python -m tests.chaos", description=__doc__)
    argument_parser.add_argument(
        "run",
        nargs="*",
        help="names of runs: of a boundary and fault, or seed-NUMBER; by default all",
    )
    argument_parser.add_argument(
        "--short",
        action="store_true",
        help=f"{len(schedule.SHORT)} boundaries and {SHORT_RUNS} random runs",
    )
    argument_parser.add_argument(
        "--seed", type=int, help=f"random runs only, from this seed on (by default {FIRST_SEED})"
    )
    argument_parser.add_argument(
        "--runs",
        type=int,
        help=f"how many random runs (by default {RANDOM_RUNS}); without --seed no boundaries",
    )
    argument_parser.add_argument("--boundaries", action="store_true", help="no random runs")
    argument_parser.add_argument(
        "--kind", action="append", help="runs of this fault only; can be repeated"
    )
    argument_parser.add_argument(
        "--replacement",
        action="append",
        choices=[replacement.name for replacement in schedule.REPLACEMENTS],
        help="runs of this replacement only; can be repeated",
    )
    argument_parser.add_argument(
        "--again", action="store_true", help="also runs that are known to be good"
    )
    argument_parser.add_argument(
        "--alone", action="store_true", help="each boundary in a run of its own"
    )
    argument_parser.add_argument(
        "--stop", action="store_true", help="stop at the first run that is not good"
    )
    argument_parser.add_argument(
        "--list", action="store_true", help="say which runs there are, and make none"
    )
    argument_parser.add_argument(
        "--summary", action="store_true", help="only the table of what is known"
    )
    return argument_parser


def chosen(options: argparse.Namespace) -> list[Case]:
    """Return the cases that the options select. Raise ``KeyError`` for an unknown name."""
    tree = places.tree()
    if options.run:
        cases = list(schedule.named(options.run, tree))
    else:
        only_random = options.seed is not None or options.runs is not None
        boundary_cases = (
            schedule.short(tree) if options.short else schedule.list_boundary_cases(tree)
        )
        if only_random:
            boundary_cases = []
        count = SHORT_RUNS if options.short else RANDOM_RUNS
        if options.runs is not None:
            count = options.runs
        if options.boundaries:
            count = 0
        cases = boundary_cases + schedule.drawn(
            FIRST_SEED if options.seed is None else options.seed, count
        )
    if options.replacement:
        cases = [
            case
            for case in cases
            if case.replacement and case.replacement.name in options.replacement
        ]
    return [case for case in cases if not options.kind or case.kind in options.kind]


def make_all(
    cases: Sequence[Case], place: Place, code: str, results: Results, options: argparse.Namespace
) -> None:
    """Run the cases one after another, and record each result when its run finishes.

    If a run fails, the lab stays up for investigation.
    """
    if not cases:
        return
    if os.geteuid() != 0:
        raise SystemExit("root is needed for namespaces and mounts: run it with sudo")
    # Import these only now: the lab's modules read the lab's name at import time.
    from tests.chaos import experiment, lab_snapshots

    commit = places.commit()
    started = time.monotonic()
    lab_snapshots.ensure(place, {case.base for case in cases})
    pending_chains = deque(
        chains(
            cases, results.of(code), lambda kind: 1 if options.alone else CHAINS.get(kind, CHAIN)
        )
    )
    all_passed, number = True, 0
    while pending_chains and not (options.stop and not all_passed):
        chain, number = pending_chains.popleft(), number + 1
        print(
            f"[{number}/{number + len(pending_chains)}, {(time.monotonic() - started) / 60:.0f} min]",
            *chain,
            sep="\n    ",
            flush=True,
        )
        started_at = datetime.now(timezone.utc).isoformat()
        chain_results = experiment.make(chain, place)
        for result in chain_results:
            results.add({"code": code, "commit": commit, "begun": started_at, **result})
        print(f"    {told(chain_results[0])}", flush=True)
        all_passed = all_passed and chain_results[0]["outcome"] == GOOD
        names = {result["name"] for result in chain_results}
        pending_chains.extend([case] for case in chain if case.name not in names)
    if all_passed:
        lab_snapshots.rest()


def told(result: dict[str, Any]) -> str:
    """Format the result of a run as a few lines of text."""
    client_stats = f"pause {result.get('pause', 0):.1f} s, {result.get('writes', 0)} writes"
    headline = f"{result['outcome']} after {result['took']:.0f} s, {client_stats}"
    notes = "; ".join(result["notes"])
    problem_lines = [f"    - {line}" for line in result["problems"][:5]]
    evidence_lines = [f"    {result['evidence']}"] if "evidence" in result else []
    return "\n".join([headline, f"    {notes}", *problem_lines, *evidence_lines])


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
