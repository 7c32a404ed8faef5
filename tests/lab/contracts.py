"""Compare the runner's results and events with those that earlier releases had on the lab.

``tests/contract/VERSION`` has what a release returned and published. Text, numbers and names may
differ; keys, types and exit codes may not.
"""

from __future__ import annotations

import json
from collections.abc import Iterator
from typing import Any

import pytest

from tests import releases
from tests.lab import contract_recorder
from tests.lab.hosts import runner

# The keys of these mappings are the names of nodes, files or certificates.
KEYED_BY_NAME = {
    "hosts",
    "reached",
    "unreachable",
    "certificates",
    "served",
    "left_out",
    "undescribed",
}


def load_calls() -> list[Any]:
    """Return each distinct call and its records by release, as the parameters of a test."""
    records: dict[tuple[str, ...], dict[str, Any]] = {}
    for version in releases.VERSIONS:
        for record in json.loads((releases.CONTRACTS / version / "results.json").read_text()):
            records.setdefault(tuple(record["call"]), {})[version] = record
    return [pytest.param(list(call), records[call], id=" ".join(call)) for call in records]


def find_missing_keys(released: Any, current: Any, path: str = "") -> Iterator[str]:
    """Yield the path of each key that has disappeared or has changed its type.

    Lists are compared by their first elements, so an empty list passes.
    """
    # The keys of a node's declaration depend on what the lab has declared.
    if path == ".declaration.metalk8s_expand.nodes":
        return
    if isinstance(released, dict) and isinstance(current, dict):
        if path.rpartition(".")[2] in KEYED_BY_NAME and not path.startswith(".nodes."):
            released = {"*": [*released.values()]}
            current = {"*": [*current.values()]}
        for key, value in released.items():
            if key not in current:
                yield f"{path}.{key}"
            else:
                yield from find_missing_keys(value, current[key], f"{path}.{key}")
    elif isinstance(released, list) and isinstance(current, list):
        if released and current:
            yield from find_missing_keys(released[0], current[0], f"{path}[]")
    elif None not in (released, current) and get_json_type(released) is not get_json_type(current):
        yield f"{path} is {type(current).__name__}, and was {type(released).__name__}"


def get_json_type(value: Any) -> type:
    return float if type(value) is int else type(value)


def get_event_kind(event: dict[str, Any]) -> tuple[str, str | None]:
    """Return the tag without the run and the node, and the state of the step."""
    data = event["data"]
    prefix = f"metalk8s_expand/{data['expansion']}/"
    assert event["tag"].startswith(prefix)
    return event["tag"].removeprefix(prefix).removeprefix(f"{data.get('node')}/"), data.get("state")


def assert_result_keeps_its_keys(released: dict[str, Any], call: list[str]) -> None:
    """Make a call, and compare its result with that of each release."""
    exit_code, result, _ = runner(*call)

    for version, record in released.items():
        assert list(find_missing_keys(record["result"], result)) == [], version
        # The first release's exit codes were not recorded.
        assert exit_code == record.get("exit_code", exit_code), version


def assert_events_keep_their_keys() -> None:
    """Compare the lab's recorded events with the last release's."""
    released = json.loads((releases.CONTRACTS / releases.LATEST / "events.json").read_text())
    current = {get_event_kind(event): event["data"] for event in contract_recorder.read_events()}

    for event in released:
        kind = get_event_kind(event)
        assert list(find_missing_keys(event["data"], current[kind])) == []
