"""Record what a release returns, publishes and stores on the lab, for ``tests/contract``.

``test_upgrade.py`` calls this with ``RECORD_CONTRACT=VERSION``. Results and events keep only the
keys that the user docs show.
"""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

from tests.contract.user_docs import limit_keys
from tests.lab import archive, recorder
from tests.lab.hosts import get, on, runner

CACHE = "/var/cache/salt/master/metalk8s_expand"
# These calls change nothing once the node is deployed. The last two fail.
READ_ONLY_CALLS = (
    ("plan",),
    ("plan", "worker-1", "redeploy=True", "preflight=True"),
    ("expand", "worker-1"),
    ("expand", "worker-1", "redeploy=True", "dry_run=True"),
    ("add_node", "worker-1"),
    ("status",),
    ("health", "worker-1"),
    ("preflight", "worker-1"),
    ("check_ssh",),
    ("host_keys",),
    ("declare",),
    ("register", "worker-1", "dry_run=True"),
    ("remove_node", "worker-1", "dry_run=True"),
    ("logs", "worker-1", "lines=2"),
    ("report",),
    ("report", "format=html"),
    ("report", "format=trace"),
    ("work",),
    ("stop",),
    ("trees",),
    ("plan", "no-such-node"),
    ("plan", "max_parallel=0"),
)


def record_results(directory: Path) -> None:
    """Record the result and the exit code of each read-only call."""
    results = []
    for arguments in READ_ONLY_CALLS:
        exit_code, result, _ = runner(*arguments)
        results.append({"call": arguments, "exit_code": exit_code, "result": limit_keys(result)})
    _write_json(directory / "results.json", results)


def record_events(directory: Path) -> None:
    events = [{**event, "data": limit_keys(event["data"])} for event in read_events()]
    _write_json(directory / "events.json", events)


def read_events() -> list[dict[str, Any]]:
    """Return the events that runs have published since the lab's event recorder started."""
    lines = on("bootstrap", "grep", '"tag": "metalk8s_expand/', recorder.EVENTS).stdout
    events = [json.loads(line) for line in lines.splitlines()]
    return [event for event in events if "expansion" in event["data"]]


def record_stored_data(directory: Path) -> None:
    """Record the extension's API objects, its Nodes, its plans and reports, and the declaration."""
    stored = directory / "stored"
    stored.mkdir(exist_ok=True)
    objects = get("configmaps,leases", "--all-namespaces")["items"]
    ours = [obj for obj in objects if _is_ours(obj["metadata"])]
    _write_json(stored / "objects.json", [_strip(obj) for obj in ours])
    nodes = [node for node in get("nodes")["items"] if node["metadata"]["name"] != "bootstrap"]
    _write_json(stored / "nodes.json", [_strip(node, keep=("uid",)) for node in nodes])
    for name in on("bootstrap", "ls", CACHE).stdout.split():
        if name.startswith(("plan-", "report-")) and name.endswith(".json"):
            (stored / name).write_text(on("bootstrap", "cat", f"{CACHE}/{name}").stdout)
    declaration = on("bootstrap", "cat", f"{archive.BASE}/pillar/metalk8s_expand.sls").stdout
    (stored / "declaration.yaml").write_text(declaration)


def _is_ours(metadata: dict[str, Any]) -> bool:
    # Kubernetes puts this ConfigMap into every namespace.
    if metadata["name"] == "kube-root-ca.crt":
        return False
    return any(metadata[key].startswith("metalk8s-expand") for key in ("name", "namespace"))


def _strip(obj: dict[str, Any], keep: tuple[str, ...] = ()) -> dict[str, Any]:
    """Return an object without its status and the metadata that the API server sets."""
    keys = ("name", "namespace", "labels", "annotations", *keep)
    metadata = {key: value for key, value in obj["metadata"].items() if key in keys}
    return {**{key: value for key, value in obj.items() if key != "status"}, "metadata": metadata}


def _write_json(path: Path, data: object) -> None:
    path.write_text(json.dumps(data, indent=1, sort_keys=True) + "\n")
