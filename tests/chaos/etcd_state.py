"""Read the data and the state of each etcd member: ``python -m tests.chaos.etcd_state``.

The command runs in the lab's network. ``watch`` runs until standard input is closed. It logs every
event of each member to a file, before the API server compacts it. It also prints membership changes
to standard output: ``NAME learner`` (added), ``NAME started`` (still a learner), ``NAME voter``,
``NAME gone``. ``collect`` runs once at the end and prints the data that the invariant checks need.
"""

from __future__ import annotations

import argparse
import base64
import json
import sys
import threading
import time
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

from tests.chaos import https
from tests.chaos.https import Client
from tests.chaos.workload import NAMESPACE

PREFIX = f"/registry/configmaps/{NAMESPACE}/key-"
PORT = 2379
POLL_S = 0.03
COLLECT_S = 60.0
HASH_ATTEMPTS = 15


def watch_request(start: int) -> dict[str, Any]:
    return {"create_request": {**_range(), "start_revision": str(start)}}


def _range() -> dict[str, str]:
    end = PREFIX[:-1] + chr(ord(PREFIX[-1]) + 1)
    return {"key": _encoded(PREFIX), "range_end": _encoded(end)}


def _encoded(text: str) -> str:
    return base64.b64encode(text.encode()).decode()


def events(answer: Mapping[str, Any]) -> list[dict[str, Any]]:
    """Return the events in one watch response."""
    parsed_events = []
    for event in answer.get("result", {}).get("events") or ():
        kv = event["kv"]
        key = base64.b64decode(kv["key"]).decode().rpartition("/")[2]
        parsed_events.append(
            {"revision": int(kv["mod_revision"]), "key": key, "version": int(kv.get("version", 0))}
        )
    return parsed_events


def compacted(answer: Mapping[str, Any]) -> int | None:
    """Return the compacted revision if the member canceled the watch because of compaction."""
    result = answer.get("result", {})
    if not result.get("canceled"):
        return None
    if "compact_revision" not in result:
        raise ValueError(f"the watch was canceled: {result.get('cancel_reason') or result}")
    return int(result["compact_revision"])


def states(listed: Mapping[str, Any]) -> dict[str, str]:
    """Return the state of each member by name.

    A member that has not started has no name: its peer URL is the key.
    """
    state_by_member = {}
    for member in listed.get("members") or ():
        is_learner, name = bool(member.get("isLearner")), str(member.get("name", ""))
        peer_url = str((member.get("peerURLs") or [""])[0])
        state = "voter"
        if is_learner:
            state = "started" if name else "learner"
        state_by_member[name or peer_url] = state
    return state_by_member


def changes(
    before: Mapping[str, str], now: Mapping[str, str], names: Mapping[str, str]
) -> Iterator[str]:
    """Yield a line for each membership change. ``names`` maps addresses to member names.

    A state that a member passed through between two polls also gets a line.
    """
    before, now = (
        {_name(key, names): state for key, state in member_states.items()}
        for member_states in (before, now)
    )
    order = ["learner", "started", "voter"]
    for name, state in now.items():
        next_index = (
            order.index(before[name]) + 1 if name in before and before[name] in order else 0
        )
        if before.get(name) != state:
            yield from (
                f"{name} {step}" for step in order[next_index : order.index(state) + 1] or [state]
            )
    yield from (f"{name} gone" for name in before if name not in now)


def _name(key: str, names: Mapping[str, str]) -> str:
    return next((name for address, name in names.items() if f"//{address}:" in key), key)


def follow(name: str, client: Client, start: int, write: Any) -> None:
    """Record the events of a member forever; resume a lost connection after the last event."""
    next_revision = start
    while True:
        try:
            for response in client.lines("/v3/watch", watch_request(next_revision)):
                compact_revision = compacted(response)
                if compact_revision is not None:
                    next_revision = max(next_revision, compact_revision + 1)
                    break
                for event in events(response):
                    write({"member": name, **event})
                    next_revision = event["revision"] + 1
        except https.ERRORS:
            pass
        time.sleep(0.3)


def poll(clients: Mapping[str, Client], names: Mapping[str, str]) -> None:
    """Print membership changes forever, as reported by the first member that responds."""
    previous_states: dict[str, str] | None = None
    while True:
        for client in clients.values():
            try:
                status, response = client.call(
                    "POST", "/v3/cluster/member/list", {"linearizable": False}
                )
            except https.ERRORS:
                continue
            if status == 200 and response.get("members"):
                current_states = states(response)
                for line in (
                    changes(previous_states or {}, current_states, names)
                    if previous_states is not None
                    else ()
                ):
                    print(line, flush=True)
                previous_states = current_states
                break
        else:
            time.sleep(0.3)
        time.sleep(POLL_S)


def collect(name: str, client: Client, start: int, target: int) -> dict[str, Any]:
    """Return the whole history of a member from ``start`` to ``target``, read from this member."""
    history: list[dict[str, Any]] = []
    floor, end = start - 1, 0
    deadline, reason = time.monotonic() + COLLECT_S, "nothing was heard"
    while time.monotonic() < deadline:
        try:
            for response in client.lines(
                "/v3/watch", watch_request(floor + 1 if not history else end + 1)
            ):
                compact_revision = compacted(response)
                if compact_revision is not None:
                    floor, history = compact_revision, []
                    break
                history += events(response)
                end = max([end, *(event["revision"] for event in history)])
                if end >= target:
                    return {"name": name, "floor": floor, "end": end, "events": history}
        except https.ERRORS as error:
            reason = str(error)
        time.sleep(0.5)
    return {
        "name": name,
        "floor": floor,
        "end": end,
        "events": history,
        "problem": f"it did not get to {target}: {reason}",
    }


def newest(client: Client) -> int:
    """Return the revision of the latest change to the workload's keys, using a quorum read."""
    response = _asked(client, "/v3/kv/range", {**_range(), "keys_only": True})
    return max((int(kv["mod_revision"]) for kv in response.get("kvs") or ()), default=0)


def current(client: Client) -> int:
    """Return the member's local revision, without a quorum read."""
    response = _asked(
        client, "/v3/kv/range", {**_range(), "serializable": True, "count_only": True}
    )
    return int(response["header"]["revision"])


def hashes(clients: Mapping[str, Client]) -> dict[str, Any]:
    """Return each member's hash of its data, all at the same revision.

    Retry while the members have different compacted revisions.
    """
    result: dict[str, Any] = {}
    for _ in range(HASH_ATTEMPTS):
        try:
            revision = min(current(client) for client in clients.values())
            result = {
                "revision": revision,
                "members": {name: _hash(client, revision) for name, client in clients.items()},
            }
        except https.ERRORS as error:
            result = {"problem": str(error)}
        else:
            if (
                len({member_hash["compact_revision"] for member_hash in result["members"].values()})
                == 1
            ):
                return result
        time.sleep(1)
    return result


def _hash(client: Client, revision: int) -> dict[str, str]:
    response = _asked(client, "/v3/maintenance/hashkv", {"revision": str(revision)})
    return {
        "hash": str(response.get("hash")),
        "compact_revision": str(response.get("compact_revision", "0")),
    }


def _asked(client: Client, path: str, body: Mapping[str, Any]) -> dict[str, Any]:
    status, response = client.call("POST", path, body)
    if status != 200:
        raise ValueError(f"{path}: {status}: {response.get('message') or response}")
    return response


def gathered(clients: Mapping[str, Client], start: int) -> dict[str, Any]:
    """Collect the data for the invariant checks. List unresponsive members as problems."""
    etcd_data: dict[str, Any] = {"members": [], "clusters": {}, "lists": {}, "problems": []}
    target = 0
    for name, client in clients.items():
        try:
            target = max(target, newest(client))
        except https.ERRORS as error:
            etcd_data["problems"].append(f"{name} does not answer by quorum: {error}")
    for name, client in clients.items():
        history = collect(name, client, start, target)
        etcd_data["members"].append(history)
        if "problem" in history:
            etcd_data["problems"].append(f"{name}: {history.pop('problem')}")
        try:
            etcd_data["clusters"][name] = _asked(client, "/v3/maintenance/status", {})["header"][
                "cluster_id"
            ]
            etcd_data["lists"][name] = states(
                _asked(client, "/v3/cluster/member/list", {"linearizable": False})
            )
        except https.ERRORS as error:
            etcd_data["problems"].append(f"{name}: {error}")
    return {**etcd_data, "hashes": hashes(clients)}


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.chaos.etcd_state")
    parser.add_argument("what", choices=("watch", "collect", "revision", "members"))
    parser.add_argument("--keys", type=Path, required=True)
    parser.add_argument("--log", type=Path)
    parser.add_argument("--start", type=int, default=1)
    parser.add_argument("member", nargs="+", metavar="NAME=ADDRESS")
    arguments = parser.parse_args()
    addresses = dict(pair.split("=") for pair in arguments.member)
    tls = https.context(arguments.keys, "etcd")

    def clients(timeout: float) -> dict[str, Client]:
        return {name: Client(address, PORT, tls, timeout) for name, address in addresses.items()}

    if arguments.what == "revision":
        print(current(next(iter(clients(5).values()))))
    elif arguments.what == "members":
        [client] = clients(5).values()
        member_list = _asked(client, "/v3/cluster/member/list", {"linearizable": False})
        print(json.dumps(states(member_list)))
    elif arguments.what == "collect":
        print(json.dumps(gathered(clients(10), arguments.start)))
    else:
        watch(
            clients,
            {address: name for name, address in addresses.items()},
            arguments.log,
            arguments.start,
        )
    return 0


def watch(clients: Any, names: Mapping[str, str], log: Path, start: int) -> None:
    mutex = threading.Lock()
    with log.open("a", encoding="utf-8") as file:

        def write(item: Mapping[str, Any]) -> None:
            with mutex:
                file.write(json.dumps(item) + "\n")
                file.flush()

        for name, client in clients(10).items():
            threading.Thread(target=follow, args=(name, client, start, write), daemon=True).start()
        threading.Thread(target=poll, args=(clients(1), names), daemon=True).start()
        print("ready", flush=True)
        sys.stdin.read()
        with mutex:
            file.flush()


if __name__ == "__main__":
    sys.exit(main())
