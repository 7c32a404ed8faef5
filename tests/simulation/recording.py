"""Record everything that the commands return, print and send in each situation of the simulation.

Nothing here judges the output. ``comparison.py`` shows how it differs between two commits.
"""

from __future__ import annotations

import argparse
import io
import json
import re
import tempfile
from concurrent.futures import ProcessPoolExecutor
from contextlib import redirect_stderr
from itertools import starmap
from pathlib import Path

import mock

from tests.fakes.runner import Heard
from tests.simulation import library, situations
from tests.simulation.cluster import METALK8S, STANDALONE, parse_command
from tests.simulation.outcomes import RUNS

CASES = [
    *((METALK8S, name) for name in [*situations.SITUATIONS, *situations.REFUSALS]),
    *((STANDALONE, name) for name in situations.STANDALONE_SITUATIONS),
]
INSPECTIONS = ("status", "health")
# What a Salt job and an operator's terminal put into the master's options.
INTERFACES = {"json": {}, "txt": {"__cli": "salt-run", "output": None}}
_DIGEST = re.compile(r"\b([0-9a-f]{12})(?:[0-9a-f]{52})?\b")
# Salt would read some digests as numbers.
_QUOTED_DIGEST = re.compile("\"plan='([0-9a-f]+)'\"")
# These depend on the process or on the time of day.
_VOLATILE = re.compile(r'(?<=process )\d+|(?<="pid": )\d+')


def record_case(deployment, situation):
    """Return the transcripts of one situation, by file name."""
    with tempfile.TemporaryDirectory() as directory, library.connect_for_search():
        operator = situations.create_operator(Path(directory), deployment)
        command = {**situations.SITUATIONS, **situations.REFUSALS}[situation](operator.cluster)
        operator.cluster.wait(10)
        operator.wait_until_idle()
        return {
            f"{situation}.{deployment}.{suffix}": _mask(
                "".join(_play(operator, command, opts)), directory
            )
            for suffix, opts in INTERFACES.items()
        }


def _play(operator, command, opts):
    """Run a command to its end, and then on a copy of the cluster until it is half done."""
    function, _, keywords = parse_command(command)
    previews = [f"{command} dry_run=True"] * (function in RUNS and "dry_run" not in keywords)
    cluster = operator.copy().cluster
    start = len(cluster.events)
    for line in [*previews, command, "report", *INSPECTIONS, command]:
        yield _transcribe(cluster, line, opts)

    if half := (len(cluster.events) - start) // 2:
        cluster = operator.copy().cluster
        cluster.when(
            lambda: cluster.process and len(cluster.events) - start >= half,
            lambda: cluster.process.kill(with_jobs=False),
        )
        for line in [command, *INSPECTIONS, *previews, command]:
            yield _transcribe(cluster, line, opts)


def _transcribe(cluster, command, opts):
    sent = []
    start = len(cluster.events)
    with (
        mock.patch.dict(cluster.opts, opts),
        mock.patch.object(Heard, "fire", lambda _, *event: sent.append(event) or True),
        redirect_stderr(io.StringIO()) as progress,
    ):
        result = cluster.run(command)
    if result is None:
        output = ["killed"]
    elif opts:
        # Some functions leave the printing to Salt.
        text = result.get("text") or result.get("error") or json.dumps(result, indent=1)
        output = [text, f"exit code {result.get('retcode', 0)}"]
    else:
        output = [
            json.dumps(result, indent=1, sort_keys=True),
            *starmap(_format_event, sent),
            *(f"cluster: {event}" for event in cluster.events[start:]),
        ]
    return "\n".join([f"$ {command}", *progress.getvalue().splitlines(), *output, "", ""])


def _format_event(tag, payload):
    return f"event: {tag} {json.dumps(payload, sort_keys=True)}"


def _mask(text, directory):
    """Number the digests, because only their equality matters."""
    numbers = {}
    text = _QUOTED_DIGEST.sub(r"plan=\1", text)
    text = _DIGEST.sub(lambda found: f"DIGEST{numbers.setdefault(found[1], len(numbers))}", text)
    return _VOLATILE.sub("PID", text.replace(directory, "/DIRECTORY"))


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("directory", type=Path)
    parser.add_argument("only", nargs="?", default="", help="a part of the situations' names")
    arguments = parser.parse_args()
    arguments.directory.mkdir(parents=True)
    cases = [case for case in CASES if arguments.only in case[1]]
    with ProcessPoolExecutor() as pool:
        for transcripts in pool.map(record_case, *zip(*cases, strict=True)):
            for name, text in transcripts.items():
                (arguments.directory / name).write_text(text)


if __name__ == "__main__":
    main()
