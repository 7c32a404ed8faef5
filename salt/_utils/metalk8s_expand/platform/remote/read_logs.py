"""Print the ends of this host's logs as JSON, without changing or creating any file.

It is piped to ``python3 -`` over SSH, so it is one file for Python 3.6 and the standard library.
Its argument is the request of ``collect_logs``. The caller redacts the result.
"""

import sys

# As root, Python would write bytecode on the host. Salt imports this file too, and may cache it.
if __name__ == "__main__":
    sys.dont_write_bytecode = True

import functools
import glob
import json
import os
import re
import subprocess
import threading
import time

# Separates the response from whatever a login shell prints.
MARK = "metalk8s-expand-logs:"
TIMEOUT_S = 10

MINION_LOG = "/var/log/salt/minion"
POD_LOGS = "/var/log/pods"
# A static Pod has a hash in place of a UUID. Each of its containers has a log for each restart.
STATIC_POD_LOG = re.compile(r"[^_]+_([^_]+)_[0-9a-f]{32}/([^/]+)/([0-9]+)\.log")
MAX_CONTAINERS = 20
# More is read than returned, or repeated lines would hide what came before them.
MAX_READ_LINES = 1000
MAX_READ_BYTES = 262144
MAX_RETURNED_BYTES = 32768

# The longest output of one turn of a crash loop that is recognized.
MAX_CYCLE_LINES = 100
IDS_AND_NUMBERS = re.compile(r"[0-9a-f]{8}(?:-[0-9a-f]{4}){3}-[0-9a-f]{12}|[0-9a-f]{8,}|[0-9]+")
# A line without a date continues the record before it.
RECORD_START = re.compile(r"[0-9]{4}-[0-9]{2}-[0-9]{2}[T ]")
# In the formats of containerd, etcd, Salt and Kubernetes.
LOG_LEVEL = re.compile(
    r"(?:\blevel=|\"level\":\"|\[)(trace|debug|info|warn|error|fatal|panic|critical)"
    r"|\b([IWEF])[0-9]{4} [0-9]{2}:",
    re.IGNORECASE,
)
INFORMATIONAL_LEVELS = {"trace", "debug", "info", "i"}

# By the name of their log.
UNITS = {"minion": "salt-minion", "kubelet": "kubelet", "containerd": "containerd"}
# How long a unit in a crash loop may look healthy.
CRASH_LOOP_S = 3
# A command of a unit that has ended, in ``systemctl show``.
ENDED_COMMAND = re.compile(
    r"^(Exec(?:Condition|StartPre|Start|StartPost))=\{ path=.*? ; argv\[\]=(.*)"
    r" ; ignore_errors=no ; .* ; code=([a-z]+) ; status=(\S+) \}$",
    re.MULTILINE,
)
DEPLOYMENT_DROP_INS = ("09-standalone.conf", "10-metalk8s.conf", "50-metalk8s.conf")


def collect_logs(request):
    """Return the last ``lines`` of each log, and of the static Pods of ``node``."""
    readers = {
        "minion": lambda: [read_file("minion", MINION_LOG)],
        "kubelet": lambda: [read_journal("kubelet")],
        "containerd": lambda: [read_journal("containerd")],
        "static Pods": lambda: read_static_pods(request["node"]),
    }
    logs = {name: [build_log_entry(name, "", problem="reading it timed out")] for name in readers}
    units = dict.fromkeys(readers, ([], False))  # type: dict[str, tuple[list[str], bool]]

    def read(name):
        try:
            logs[name] = readers[name]()
        except Exception as error:
            logs[name] = [build_log_entry(name, "", problem=str(error))]

    def inspect(name):
        units[name] = inspect_unit(UNITS[name])

    tasks = [functools.partial(read, name) for name in readers]
    run_until_timeout(tasks + [functools.partial(inspect, name) for name in UNITS])

    has_any_failed = any(has_failed for _, has_failed in units.values())
    parts = []
    for name in readers:
        state, has_failed = units[name]
        for part in logs[name]:
            levels = parse_levels(part["lines"])
            # One start of containerd logs enough lines to push out an earlier warning.
            is_noisy = name == "containerd" and set(levels) - INFORMATIONAL_LEVELS - {None}
            # Redaction needs every line of a private key.
            if not any("PRIVATE KEY-----" in line for line in part["lines"]):
                if is_noisy or (has_any_failed and not has_failed):
                    drop_informational_lines(part, levels)
                part["lines"], part["times"] = fold_repeats(part["lines"])
            trim(part, request["lines"])
            parts.append(dict(part, state=state))
    return parts


def run_until_timeout(tasks):
    """Each task has a thread that can be abandoned, because a file system may hang."""
    deadline = time.monotonic() + TIMEOUT_S
    threads = [threading.Thread(target=task, daemon=True) for task in tasks]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(max(0, deadline - time.monotonic()))


def run(*command):
    """Return the output of a command, or raise OSError with its error."""
    try:
        process = subprocess.run(  # noqa: UP022 - Python 3.6 has no capture_output
            command,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            timeout=TIMEOUT_S - 1,
            check=False,
        )
    except subprocess.TimeoutExpired:
        raise OSError(command[0] + " timed out") from None
    if process.returncode:
        raise OSError(process.stderr.decode("utf-8", "replace").strip() or command[0] + " failed")
    return process.stdout


# Reading


def build_log_entry(name, source, lines=(), truncated=False, problem=None):
    """Return a ``LogPart`` of ``status/node_logs.py``."""
    return {
        "part": name,
        "source": source,
        "lines": list(lines),
        "times": [1] * len(lines),
        "left_out": 0,
        "cut": truncated,
        "problem": problem,
        "state": [],
    }


def parse_log(name, source, data):
    """If ``data`` is longer than the limit, its first line is taken to be incomplete."""
    is_long = len(data) > MAX_READ_BYTES
    lines = data[-MAX_READ_BYTES:].decode("utf-8", "replace").split("\n")
    if not lines[-1]:
        del lines[-1]
    if is_long and len(lines) > 1:
        del lines[0]
    truncated = is_long or len(lines) > MAX_READ_LINES
    problem = None if lines else "the log is empty"
    return build_log_entry(name, source, lines[-MAX_READ_LINES:], truncated, problem)


def read_file(name, path):
    try:
        with open(path, "rb") as stream:
            stream.seek(max(0, stream.seek(0, os.SEEK_END) - MAX_READ_BYTES - 1))
            return parse_log(name, path, stream.read(MAX_READ_BYTES + 1))
    except OSError as error:
        return build_log_entry(name, path, problem=error.strerror or str(error))


def read_journal(unit):
    command = ["journalctl", "--unit", unit]
    # One more line than the limit shows whether there are earlier ones.
    options = ["--quiet", "--no-pager", "--output=short-iso", "--lines", str(MAX_READ_LINES + 1)]
    try:
        return parse_log(unit, " ".join(command), run(*command, *options))
    except OSError as error:
        return build_log_entry(unit, " ".join(command), problem=str(error))


def read_static_pods(node):
    logs = []
    for path in glob.glob(os.path.join(POD_LOGS, "*", "*", "*.log")):
        match = STATIC_POD_LOG.fullmatch(os.path.relpath(path, POD_LOGS))
        if match and (not node or match.group(1).endswith("-" + node)):
            logs.append((os.path.dirname(path), int(match.group(3)), path, match))
    newest = {directory: (path, match) for directory, _, path, match in sorted(logs)}
    parts = [
        read_file("/".join(match.group(1, 2)), path)
        for path, match in list(newest.values())[:MAX_CONTAINERS]
    ]
    problem = "this node has no log of a static Pod"
    return parts or [build_log_entry("static Pods", POD_LOGS, problem=problem)]


# Units


def inspect_unit(unit):
    """Return the lines that say why a unit is not running, and whether it has failed."""
    deadline = time.monotonic() + CRASH_LOOP_S
    while True:
        try:
            output = run("systemctl", "show", unit, "--no-pager").decode("utf-8", "replace")
        except OSError:
            return [], False
        properties = dict(line.partition("=")[::2] for line in output.split("\n"))
        if not is_starting(properties) or time.monotonic() >= deadline:
            break
        time.sleep(0.3)

    if properties.get("ActiveState", "active") in ("active", "reloading"):
        return [], False
    if properties.get("LoadState") == "not-found":
        return ["this host has no unit " + unit], False
    has_failed = properties["Result"] != "success" or properties["LoadState"] != "loaded"
    return describe_stopped_unit(unit, properties, output), has_failed


def describe_stopped_unit(unit, properties, output):
    summary = "{} is not running: {ActiveState} ({SubState}), result: {Result}"
    lines = [summary.format(unit, **properties)]
    # A normal stop may kill a command too.
    for name, command, ending, status in (
        ENDED_COMMAND.findall(output) if properties["Result"] != "success" else ()
    ):
        if (ending, status) != ("exited", "0"):
            lines.append(f"{name}={command}: {ending}, status {status}")
    if properties["LoadState"] != "loaded":
        lines.append(properties.get("LoadError") or properties["LoadState"])
    was_checked = properties.get("ConditionTimestampMonotonic") != "0"
    if was_checked and properties.get("ConditionResult") == "no":
        lines.append("a condition of the unit is not met")
    for path in properties.get("DropInPaths", "").split():
        is_of_distribution = path.startswith(("/usr/lib/", "/lib/"))
        if not is_of_distribution and os.path.basename(path) not in DEPLOYMENT_DROP_INS:
            lines.append("local drop-in: " + path)
    return lines


def is_starting(properties):
    if properties.get("ActiveState") == "activating":
        return properties.get("SubState") != "auto-restart"
    started_s = int(properties.get("ExecMainStartTimestampMonotonic") or 0) / 1e6
    is_restarted = properties.get("ActiveState") == "active" and properties.get("NRestarts") != "0"
    return is_restarted and time.monotonic() - started_s < CRASH_LOOP_S


# Shortening


def parse_levels(lines):
    levels, level = [], None
    for line in lines:
        if RECORD_START.match(line):
            match = LOG_LEVEL.search(line)
            level = (match.group(1) or match.group(2)).lower() if match else None
        levels.append(level)
    return levels


def drop_informational_lines(part, levels):
    lines = part["lines"]
    part["lines"] = [
        line for at, line in enumerate(lines) if levels[at] not in INFORMATIONAL_LEVELS
    ]
    part["left_out"] = len(lines) - len(part["lines"])
    if lines and not part["lines"]:
        part["problem"] = "no warnings or errors"


def fold_repeats(lines):
    """Return the lines and their counts, with only the last turn of each cycle.

    Lines are equal if they differ only in IDs and numbers. Only whole turns that follow each other
    are folded, so no secret is parted from the line that redaction recognizes it by.
    """
    kept, keys, times = [], [], []
    for line in reversed(lines):
        kept.append(line)
        keys.append(IDS_AND_NUMBERS.sub("0", line))
        times.append(1)
        for period in range(1, min(MAX_CYCLE_LINES, len(keys) // 2) + 1):
            if keys[-1] == keys[-1 - period] and keys[-period:] == keys[-2 * period : -period]:
                for index in range(-period, 0):
                    times[index - period] += times[index]
                del kept[-period:], keys[-period:], times[-period:]
                break
    return kept[::-1], times[::-1]


def trim(part, max_lines):
    lines = part["lines"][-max_lines:]
    size = sum(map(len, lines))
    while len(lines) > 1 and size > MAX_RETURNED_BYTES:
        size -= len(lines.pop(0))
    dropped = len(part["lines"]) - len(lines)
    part["lines"] = [line[-MAX_RETURNED_BYTES:] for line in lines]
    part["times"] = part["times"][dropped:]
    part["cut"] = part["cut"] or dropped > 0


def main(arguments):
    print(MARK + json.dumps({"parts": collect_logs(json.loads(arguments[0]))}), flush=True)
    # A thread may still hang.
    os._exit(0)


if __name__ == "__main__":
    main(sys.argv[1:])
