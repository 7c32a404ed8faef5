"""Read the last lines of the logs of the host that the script runs on and print them as JSON.
Change nothing, leave no files.

The master sends the script to ``python3 -`` in one SSH call, as ``host_facts.py``. So it is one
file, uses only the standard library, and supports every Python from 3.6. Its only argument is the
request, as JSON. It reads a bounded part of each log, and ends at its deadline. The receiver leaves
out the secrets.

The answer is short, so that a reader sees why a unit does not run: repeated lines appear once, and
lines that only inform give way to warnings and errors.
"""

import sys

# As root, Python would write compiled modules into a host's installation that has none. Salt's
# processes import this file too, and they must keep caching their bytecode.
if __name__ == "__main__":
    sys.dont_write_bytecode = True

import json
import os
import re
import subprocess
import threading
import time

# The mark separates the answer from other output of a login shell.
MARK = "metalk8s-expand-logs:"

DEFAULTS = {"lines": 50, "bytes": 32768, "seconds": 10, "node": ""}
MINION_LOG = "/var/log/salt/minion"
POD_LOGS = "/var/log/pods"
# A control-plane node has five static Pods with one container each.
CONTAINERS = 20
# The kubelet names the directory of a static Pod NAMESPACE_NAME-NODE_HASH. Other Pods have a UUID.
STATIC_POD = re.compile(r"(?P<namespace>[^_]+)_(?P<pod>[^_]+)_(?P<hash>[0-9a-f]{32})")

# More of a log is read than is shown: repeated lines, or the 76 lines of a start of containerd,
# would otherwise hide what was before them.
READ_LINES, READ_BYTES = 1000, 262144
# Lines of the longest cycle that is recognised: what a program logs from its start to its end.
CYCLE = 100
# What differs between repetitions: identities and numbers, so also time stamps.
NUMBER = re.compile(r"[0-9a-f]{8}(?:-[0-9a-f]{4}){3}-[0-9a-f]{12}|[0-9a-f]{8,}|[0-9]+")
# The level of a line of containerd, of etcd, of Salt, and of Kubernetes. The first one counts.
LEVEL = re.compile(
    r"(?:\blevel=|\"level\":\"|\[)(trace|debug|info|warn|error|fatal|panic|critical)"
    r"|\b([IWEF])[0-9]{4} [0-9]{2}:",
    re.IGNORECASE,
)
INFORMS = ("trace", "debug", "info", "i")
# Other lines of the file of Salt continue the line above.
DATED = re.compile(r"[0-9]{4}-[0-9]{2}-[0-9]{2}[T ]")
# The receiver needs all lines of a key to leave it out.
KEY = "PRIVATE KEY-----"

UNITS = {"minion": "salt-minion", "kubelet": "kubelet", "containerd": "containerd"}
COMMANDS = ("ExecCondition", "ExecStartPre", "ExecStart", "ExecStartPost")
PROPERTIES = (
    "LoadState",
    "LoadError",
    "ActiveState",
    "SubState",
    "Result",
    "NRestarts",
    "ConditionResult",
    "ConditionTimestampMonotonic",
    "DropInPaths",
    "ExecMainStartTimestampMonotonic",
)
# A command that has ended, as systemctl shows it. systemd ignores the failure of some.
ENDED = re.compile(
    r"\{ path=.*? ; argv\[\]=(?P<command>.*) ; ignore_errors=no ; .*"
    r" ; code=(?P<code>[a-z]+) ; status=(?P<status>\S+) \}"
)
# Seconds for which a unit may seem to start well before it fails again.
SETTLE = 3
DISTRIBUTION = ("/usr/lib/", "/lib/")
# MetalK8s writes these drop-ins.
DEPLOYMENT = ("09-standalone.conf", "10-metalk8s.conf", "50-metalk8s.conf")


def end_of_file(path, lines, most):
    """Return the last lines of a file and whether earlier text was left out."""
    with open(path, "rb") as stream:
        size = stream.seek(0, os.SEEK_END)
        stream.seek(max(0, size - most))
        data = stream.read(most)
    return end_of_text(data, lines, size > len(data))


def end_of_text(data, lines, cut):
    """Return the last lines of bytes, and whether earlier lines were left out.

    ``cut`` is true if the bytes do not begin at the start of the log.
    """
    rows = data.decode("utf-8", "replace").split("\n")
    if rows and not rows[-1]:
        del rows[-1]
    if cut and len(rows) > 1:
        # The first line has lost its beginning.
        del rows[0]
    kept = rows[-lines:]
    return kept, cut or len(rows) > len(kept)


def minion(request):
    """Return the log file of the Salt minion."""
    path = (request.get("sources") or {}).get(MINION_LOG, MINION_LOG)
    return [file_part("minion", path)]


def unit(name, request):
    """Return the journal of a unit of systemd."""
    command = ["journalctl", "--unit", name, "--no-pager", "--output", "short-iso", "--lines"]
    command.append(str(READ_LINES))
    source = "journalctl --unit " + name
    try:
        done = subprocess.run(  # noqa: UP022 - Python 3.6 has no capture_output
            command,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            timeout=max(1, request["seconds"] - 1),
            check=False,
        )
    except FileNotFoundError:
        return [part(name, source, problem="this host has no journalctl")]
    except subprocess.TimeoutExpired:
        return [part(name, source, problem="journalctl did not end in time")]
    if done.returncode:
        said = done.stderr.decode("utf-8", "replace").strip()[-300:]
        return [part(name, source, problem=said or "journalctl failed")]
    data = done.stdout[-READ_BYTES:]
    rows, cut = end_of_text(data, READ_LINES, len(done.stdout) > len(data))
    rows = [row for row in rows if not row.startswith("-- ")]
    problem = "" if rows else "the journal has no entry of this unit"
    # The journal has earlier lines if it has as many lines as requested.
    return [part(name, source, rows, cut or len(rows) >= READ_LINES, problem)]


def state(name, request):
    """Return why a unit of systemd does not run, as lines, and whether it has failed.

    Return no lines for a unit that runs, and on a host without systemd.
    """
    until = time.monotonic() + min(SETTLE, request["seconds"] / 3)
    shown, commands = properties(name, request["seconds"])
    while is_starting(shown) and time.monotonic() < until:
        time.sleep(0.3)
        shown, commands = properties(name, request["seconds"])
    if shown.get("ActiveState", "active") in ("active", "reloading"):
        return [], False
    if shown.get("LoadState") == "not-found":
        return ["this host has no unit " + name], False
    # A signal that stops a unit as it should is no failure of its command.
    failed = shown.get("Result") != "success"
    lines = [summary(name, shown), *(commands if failed else [])]
    is_loaded = shown.get("LoadState") == "loaded"
    if not is_loaded:
        lines.append(shown.get("LoadError") or shown.get("LoadState", ""))
    if shown.get("ConditionResult") == "no" and shown.get("ConditionTimestampMonotonic") != "0":
        lines.append("a condition of the unit is not met")
    return lines + site_drop_ins(shown), failed or not is_loaded


def summary(name, shown):
    """Return the state of a unit as ``systemctl status`` has it."""
    text = "{} does not run: {ActiveState} ({SubState})".format(name, **shown)
    if shown.get("Result") != "success":
        text += ", result: " + shown.get("Result", "unknown")
    if shown.get("NRestarts", "0") != "0":
        text += ", restarts: " + shown["NRestarts"]
    return text


def site_drop_ins(shown):
    """Return the drop-ins that neither the distribution nor the deployment has written."""
    paths = shown.get("DropInPaths", "").split()
    return [
        "drop-in of this site: " + path
        for path in paths
        if not path.startswith(DISTRIBUTION) and os.path.basename(path) not in DEPLOYMENT
    ]


def properties(name, seconds):
    """Return properties of a unit, and its commands that have failed."""
    command = ["systemctl", "show", name, "--no-pager", "--property"]
    command.append(",".join(PROPERTIES + COMMANDS))
    try:
        done = subprocess.run(
            command,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.DEVNULL,
            timeout=max(1, seconds - 1),
            check=False,
        )
    except (OSError, subprocess.TimeoutExpired):
        return {}, []
    shown, failed = {}, []
    for row in done.stdout.decode("utf-8", "replace").split("\n"):
        key, _, value = row.partition("=")
        if key in PROPERTIES:
            shown[key] = value
        ended = ENDED.fullmatch(value) if key in COMMANDS else None
        if ended and (ended.group("code"), ended.group("status")) != ("exited", "0"):
            failed.append("{}={command}: {code}, status {status}".format(key, **ended.groupdict()))
    return shown, failed


def is_starting(shown):
    """Return whether a unit may fail at any moment: between two failures it seems to be well."""
    if shown.get("ActiveState") != "active":
        return shown.get("ActiveState") == "activating" and shown.get("SubState") != "auto-restart"
    started = int(shown.get("ExecMainStartTimestampMonotonic") or 0) / 1000000
    return shown.get("NRestarts", "0") != "0" and time.monotonic() - started < SETTLE


def static_pods(request):
    """Return the newest log file of each container of the static Pods of this node."""
    top = (request.get("sources") or {}).get(POD_LOGS, POD_LOGS)
    node = request["node"]
    parts = []
    for name in names(top):
        static = STATIC_POD.fullmatch(name)
        if not static or (node and not static.group("pod").endswith("-" + node)):
            continue
        for container in names(os.path.join(top, name)):
            directory = os.path.join(top, name, container)
            logs = [file for file in names(directory) if re.fullmatch(r"\d+\.log", file)]
            if logs:
                newest = max(logs, key=lambda file: int(file.partition(".")[0]))
                title = static.group("pod") + "/" + container
                parts.append(file_part(title, os.path.join(directory, newest)))
    if not parts:
        return [part("static Pods", POD_LOGS, problem="this node has no log of a static Pod")]
    return parts[:CONTAINERS]


def names(path):
    """Return the names in a directory, an empty list if it cannot be read."""
    try:
        return sorted(os.listdir(path))
    except OSError:
        return []


def file_part(title, path):
    """Return the end of a log file, or why it cannot be read."""
    try:
        rows, cut = end_of_file(path, READ_LINES, READ_BYTES)
    except OSError as error:
        return part(title, path, problem=error.strerror or str(error))
    return part(title, path, rows, cut, "" if rows else "the file is empty")


def part(title, source, rows=(), cut=False, problem=""):
    """Return one part of the answer, with all lines that were read."""
    return {
        "part": title,
        "source": source,
        "lines": list(rows),
        "times": [1] * len(rows),
        "left_out": 0,
        "cut": bool(cut),
        "problem": problem or None,
        "state": [],
    }


def shorten(item, request, only_warnings):
    """Keep the last lines of a part, each repeated one once.

    With ``only_warnings``, leave out the lines that only inform, and what continues them.
    """
    rows = item["lines"]
    pairs = [(row, 1) for row in rows]
    if not any(KEY in row for row in rows):
        if only_warnings:
            rows = warnings(rows)
            item["left_out"] = len(item["lines"]) - len(rows)
            if item["left_out"] and not rows:
                item["problem"] = "no warning and no error"
        pairs = folded(rows)
    kept = pairs[-request["lines"] :]
    size = sum(len(row) for row, _ in kept)
    while len(kept) > 1 and size > request["bytes"]:
        size -= len(kept.pop(0)[0])
    item["cut"] = item["cut"] or len(kept) < len(pairs)
    item["lines"] = [row[-request["bytes"] :] for row, _ in kept]
    item["times"] = [times for _, times in kept]


def levels(rows):
    """Return the level of each line, "" for one without."""
    found, level = [], ""
    for row in rows:
        if DATED.match(row):
            match = LEVEL.search(row)
            level = (match.group(1) or match.group(2)).lower() if match else ""
        found.append(level)
    return found


def warnings(rows):
    """Return the lines that do more than inform."""
    found = levels(rows)
    return [row for index, row in enumerate(rows) if found[index] not in INFORMS]


def folded(rows):
    """Return pairs of a line and how many times it was logged, in the order of the log.

    Lines that differ in numbers alone, one after another or in a repeating cycle, become the last
    one of them.
    """
    # Interned texts are compared by identity, which is fast.
    keys = [sys.intern(NUMBER.sub("0", row)) for row in rows]
    pairs = [(row, 1) for row in rows]
    # A cycle may contain repeated lines, which are one after another when it has become one.
    for _ in range(3):
        cycles = repetitions(keys)
        times = [number for _, number in pairs]
        kept = []  # type: list[int]
        place = 0
        while place < len(keys):
            length, period = cycles[place]
            for earlier in range(place, place + length):
                times[earlier + period] += times[earlier]
            kept.extend(range(place + length, place + length + period))
            place += length + period
        if len(kept) == len(keys):
            break
        pairs = [(pairs[index][0], times[index]) for index in kept]
        keys = [keys[index] for index in kept]
    return pairs


def repetitions(keys):
    """Return for each place how many lines from there on come again, and after how many lines.

    A cycle counts if all of its lines come again.
    """
    best = [(0, 1)] * len(keys)
    if len(set(keys)) == len(keys):
        return best
    for period in range(1, min(CYCLE, len(keys) // 2) + 1):
        length = 0
        for place in range(len(keys) - period - 1, -1, -1):
            length = length + 1 if keys[place] == keys[place + period] else 0
            if length >= period and length > best[place][0]:
                best[place] = (length, period)
    return best


def logs(request):
    """Return the parts of all logs within ``request["seconds"]``.

    A log that cannot be read in time is a part with a problem. If a unit has failed, the logs of
    the others have warnings and errors alone.
    """
    request = dict(DEFAULTS, **request)
    readers = [
        ("minion", lambda: minion(request)),
        ("kubelet", lambda: unit("kubelet", request)),
        ("containerd", lambda: unit("containerd", request)),
        ("static Pods", lambda: static_pods(request)),
    ]
    results, states, problems = {}, {}, {}

    def run(title, reader):
        try:
            results[title] = reader()
        except Exception as error:
            problems[title] = type(error).__name__ + ": " + str(error)

    def run_state(title, name):
        states[title] = state(name, request)

    until = time.monotonic() + request["seconds"]
    # A file on a hung file system must not delay the others.
    threads = [threading.Thread(target=run, args=item, daemon=True) for item in readers]
    threads += [threading.Thread(target=run_state, args=it, daemon=True) for it in UNITS.items()]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(max(0, until - time.monotonic()))
    answers = []
    for title, _ in readers:
        late = [part(title, "", problem=problems.get(title, "it was not read in time"))]
        answers.append((title, results.get(title) or late))
    # The threads that hang may still write.
    states = dict(states)
    for title, items in answers:
        lines, failed = states.get(title, ([], False))
        other_failed = not failed and any(others for _, others in states.values())
        for item in items:
            item["state"] = lines
            # A start of containerd alone logs more lines that inform than are shown by default.
            warns = title == "containerd" and set(levels(item["lines"])) - {"", *INFORMS}
            shorten(item, request, other_failed or warns)
    return [item for _, items in answers for item in items]


def main(arguments):
    """Print one line and exit without waiting for threads that hang."""
    parts = logs(json.loads(arguments[0]) if arguments else {})
    print(MARK + json.dumps({"parts": parts}), flush=True)
    os._exit(0)


if __name__ == "__main__":
    main(sys.argv[1:])
