"""Print the last lines of this host's logs as JSON, without changing or creating any file.

Like ``host_facts.py``, this script is piped to ``python3 -`` over SSH. It must therefore remain a
single file that uses only the standard library and runs on Python 3.6. Its only argument is the
request, as JSON; see ``DEFAULT_REQUEST``. It reads a bounded amount of each log and exits at its
deadline. The caller redacts secrets, with ``redact_logs.py``.

The output is kept short, so that the reason for a failure stands out: repeated lines appear once,
and informational lines may be dropped in favor of warnings and errors.
"""

import sys

# As root, Python would write bytecode into a host's installation that has none. Salt's processes
# import this file too, and they must keep caching their bytecode.
if __name__ == "__main__":
    sys.dont_write_bytecode = True

import json
import os
import re
import subprocess
import threading
import time

# Separates the response from anything else that a login shell prints.
MARK = "metalk8s-expand-logs:"

DEFAULT_REQUEST = {
    # The maximum number of lines and of bytes to return per log.
    "lines": 50,
    "bytes": 32768,
    # The time limit for reading all logs.
    "seconds": 10,
    # If set, only this node's static Pods are read.
    "node": "",
}

MINION_LOG = "/var/log/salt/minion"
POD_LOGS = "/var/log/pods"
# A control-plane node normally has five static Pods with one container each.
MAX_CONTAINERS = 20
# The kubelet names the directory of a static Pod NAMESPACE_NAME-NODE_HASH. Other Pods have a UUID.
STATIC_POD_DIRECTORY = re.compile(r"(?P<namespace>[^_]+)_(?P<pod>[^_]+)_(?P<hash>[0-9a-f]{32})")

# More is read than is returned. Otherwise repeated lines, or the 76 lines that containerd logs when
# it starts, would hide what came before them.
MAX_READ_LINES = 1000
MAX_READ_BYTES = 262144
MAX_STDERR_LENGTH = 300
# The longest repeating block that is recognized, such as the output of one crash of a program.
MAX_CYCLE_LINES = 100
MAX_FOLD_PASSES = 3
# The parts of a line that differ between repetitions: IDs and numbers, including timestamps.
VARIABLE_PART = re.compile(r"[0-9a-f]{8}(?:-[0-9a-f]{4}){3}-[0-9a-f]{12}|[0-9a-f]{8,}|[0-9]+")
# The log level in the formats of containerd, etcd, Salt and Kubernetes. The first match counts.
LOG_LEVEL = re.compile(
    r"(?:\blevel=|\"level\":\"|\[)(trace|debug|info|warn|error|fatal|panic|critical)"
    r"|\b([IWEF])[0-9]{4} [0-9]{2}:",
    re.IGNORECASE,
)
INFORMATIONAL_LEVELS = ("trace", "debug", "info", "i")
# A log record starts with a date. In Salt's log, other lines continue the previous record.
RECORD_START = re.compile(r"[0-9]{4}-[0-9]{2}-[0-9]{2}[T ]")
PRIVATE_KEY_MARKER = "PRIVATE KEY-----"

# The systemd unit that writes each log.
UNITS = {"minion": "salt-minion", "kubelet": "kubelet", "containerd": "containerd"}
COMMAND_PROPERTIES = ("ExecCondition", "ExecStartPre", "ExecStart", "ExecStartPost")
STATE_PROPERTIES = (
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
# A finished command in the output of ``systemctl show``, unless systemd ignores its failure.
FINISHED_COMMAND = re.compile(
    r"\{ path=.*? ; argv\[\]=(?P<command>.*) ; ignore_errors=no ; .*"
    r" ; code=(?P<code>[a-z]+) ; status=(?P<status>\S+) \}"
)
# How long a restarted unit may look healthy before it fails again.
CRASH_LOOP_WAIT_S = 3
POLL_INTERVAL_S = 0.3
DISTRIBUTION_DIRECTORIES = ("/usr/lib/", "/lib/")
# The drop-ins that the deployment of a node writes.
DEPLOYMENT_DROP_INS = ("09-standalone.conf", "10-metalk8s.conf", "50-metalk8s.conf")


# Reading logs


def build_log_entry(name, source, lines=(), truncated=False, problem=None):
    """Return a ``LogPart``; see ``status/node_logs.py``."""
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


def tail_bytes(data, max_lines, starts_midway):
    """Return the last lines of ``data``, and whether the log has earlier ones.

    ``starts_midway`` is true if ``data`` does not include the beginning of the log.
    """
    lines = data.decode("utf-8", "replace").split("\n")
    if lines and not lines[-1]:
        del lines[-1]
    if starts_midway and len(lines) > 1:
        # The first line is incomplete.
        del lines[0]
    return lines[-max_lines:], starts_midway or len(lines) > max_lines


def read_log_file(name, path):
    """Return a log's output entry, with the last lines of a file or why they cannot be read."""
    try:
        with open(path, "rb") as stream:
            size = stream.seek(0, os.SEEK_END)
            stream.seek(max(0, size - MAX_READ_BYTES))
            data = stream.read(MAX_READ_BYTES)
    except OSError as error:
        return build_log_entry(name, path, problem=error.strerror or str(error))
    lines, truncated = tail_bytes(data, MAX_READ_LINES, size > len(data))
    return build_log_entry(name, path, lines, truncated, None if lines else "the file is empty")


def resolve_path(request, path):
    """Return ``path``, or the replacement that ``request["sources"]`` maps it to for testing."""
    overrides = request.get("sources") or {}
    return overrides.get(path, path)


def read_minion_log(request):
    return [read_log_file("minion", resolve_path(request, MINION_LOG))]


def read_journal(unit, request):
    command = ["journalctl", "--unit", unit, "--no-pager", "--output", "short-iso"]
    command += ["--lines", str(MAX_READ_LINES)]
    source = "journalctl --unit " + unit
    try:
        process = subprocess.run(  # noqa: UP022 - Python 3.6 has no capture_output
            command,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            timeout=max(1, request["seconds"] - 1),
            check=False,
        )
    except FileNotFoundError:
        return [build_log_entry(unit, source, problem="this host has no journalctl")]
    except subprocess.TimeoutExpired:
        return [build_log_entry(unit, source, problem="journalctl timed out")]
    if process.returncode:
        stderr = process.stderr.decode("utf-8", "replace").strip()[-MAX_STDERR_LENGTH:]
        return [build_log_entry(unit, source, problem=stderr or "journalctl failed")]

    data = process.stdout[-MAX_READ_BYTES:]
    lines, truncated = tail_bytes(data, MAX_READ_LINES, len(process.stdout) > len(data))
    # Drop journalctl's own remarks, such as "-- No entries --".
    lines = [line for line in lines if not line.startswith("-- ")]
    if len(lines) >= MAX_READ_LINES:
        # journalctl stopped at the requested number, so assume that there are earlier lines.
        truncated = True
    problem = None if lines else "the journal has no entries for this unit"
    return [build_log_entry(unit, source, lines, truncated, problem)]


def read_static_pod_logs(request):
    """Read the newest log file of each container in this node's static Pods."""
    root = resolve_path(request, POD_LOGS)
    node = request["node"]
    parts = []
    for pod_directory in list_directory(root):
        match = STATIC_POD_DIRECTORY.fullmatch(pod_directory)
        if not match:
            continue
        pod = match.group("pod")
        if node and not pod.endswith("-" + node):
            continue
        for container in list_directory(os.path.join(root, pod_directory)):
            path = find_newest_log(os.path.join(root, pod_directory, container))
            if path:
                parts.append(read_log_file(pod + "/" + container, path))
    if not parts:
        return [
            build_log_entry("static Pods", POD_LOGS, problem="this node has no log of a static Pod")
        ]
    return parts[:MAX_CONTAINERS]


def find_newest_log(directory):
    """Return the path of a container's newest log, or None. Logs are named by restart count."""
    names = [name for name in list_directory(directory) if re.fullmatch(r"\d+\.log", name)]
    if not names:
        return None
    newest = max(names, key=lambda name: int(name.partition(".")[0]))
    return os.path.join(directory, newest)


def list_directory(path):
    """Return the sorted names in a directory, or an empty list if it cannot be read."""
    try:
        return sorted(os.listdir(path))
    except OSError:
        return []


# Diagnosing systemd units


def diagnose_unit(unit, timeout_s):
    """Return lines that explain why a systemd unit is not running, and whether it has failed.

    There are no lines if the unit is running, or if the host does not use systemd. A unit that is
    starting is watched for a few seconds first.
    """
    deadline = time.monotonic() + min(CRASH_LOOP_WAIT_S, timeout_s / 3)
    properties, failed_commands = query_unit(unit, timeout_s)
    while is_starting(properties) and time.monotonic() < deadline:
        time.sleep(POLL_INTERVAL_S)
        properties, failed_commands = query_unit(unit, timeout_s)

    if properties.get("ActiveState", "active") in ("active", "reloading"):
        return [], False
    if properties.get("LoadState") == "not-found":
        return ["this host has no unit " + unit], False

    lines = [summarize_unit(unit, properties)]
    has_failed = properties.get("Result") != "success"
    # After a normal stop, a command may have been killed by a signal. That is not a failure.
    if has_failed:
        lines += failed_commands
    is_loaded = properties.get("LoadState") == "loaded"
    if not is_loaded:
        lines.append(properties.get("LoadError") or properties.get("LoadState", ""))
    conditions_were_checked = properties.get("ConditionTimestampMonotonic") != "0"
    if conditions_were_checked and properties.get("ConditionResult") == "no":
        lines.append("a condition of the unit is not met")
    lines += ["local drop-in: " + path for path in list_local_drop_ins(properties)]
    return lines, has_failed or not is_loaded


def query_unit(unit, timeout_s):
    """Return a unit's properties and a line for each failed command, if systemctl can be run."""
    command = ["systemctl", "show", unit, "--no-pager"]
    command += ["--property", ",".join(STATE_PROPERTIES + COMMAND_PROPERTIES)]
    try:
        process = subprocess.run(
            command,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.DEVNULL,
            timeout=max(1, timeout_s - 1),
            check=False,
        )
    except (OSError, subprocess.TimeoutExpired):
        return {}, []

    properties = {}
    failed_commands = []
    for line in process.stdout.decode("utf-8", "replace").split("\n"):
        key, _, value = line.partition("=")
        if key in STATE_PROPERTIES:
            properties[key] = value
        elif key in COMMAND_PROPERTIES:
            match = FINISHED_COMMAND.fullmatch(value)
            if match and match.group("code", "status") != ("exited", "0"):
                outcome = "{command}: {code}, status {status}".format(**match.groupdict())
                failed_commands.append(key + "=" + outcome)
    return properties, failed_commands


def is_starting(properties):
    """A unit in a crash loop looks healthy for a moment after each restart."""
    active_state = properties.get("ActiveState")
    if active_state != "active":
        return active_state == "activating" and properties.get("SubState") != "auto-restart"
    started_s = int(properties.get("ExecMainStartTimestampMonotonic") or 0) / 1000000
    has_restarted = properties.get("NRestarts", "0") != "0"
    return has_restarted and time.monotonic() - started_s < CRASH_LOOP_WAIT_S


def summarize_unit(unit, properties):
    text = "{} is not running: {ActiveState} ({SubState})".format(unit, **properties)
    if properties.get("Result") != "success":
        text += ", result: " + properties.get("Result", "unknown")
    if properties.get("NRestarts", "0") != "0":
        text += ", restarts: " + properties["NRestarts"]
    return text


def list_local_drop_ins(properties):
    """Return the drop-ins that an administrator has added."""
    return [
        path
        for path in properties.get("DropInPaths", "").split()
        if not path.startswith(DISTRIBUTION_DIRECTORIES)
        and os.path.basename(path) not in DEPLOYMENT_DROP_INS
    ]


# Shortening logs


def shorten_log_entry(part, request, only_warnings):
    """Collapse a log's repeated lines and trim it to the request's limits, in place."""
    lines = part["lines"]
    if any(PRIVATE_KEY_MARKER in line for line in lines):
        # The Salt master needs every line of a private key in order to redact it.
        counted = [(line, 1) for line in lines]
    else:
        if only_warnings:
            lines = drop_informational_lines(lines)
            part["left_out"] = len(part["lines"]) - len(lines)
            if part["left_out"] and not lines:
                part["problem"] = "no warnings or errors"
        counted = fold_repeats(lines)

    kept = counted[-request["lines"] :]
    size = sum(len(line) for line, _ in kept)
    while len(kept) > 1 and size > request["bytes"]:
        dropped_line, _ = kept.pop(0)
        size -= len(dropped_line)
    part["cut"] = part["cut"] or len(kept) < len(counted)
    part["lines"] = [line[-request["bytes"] :] for line, _ in kept]
    part["times"] = [count for _, count in kept]


def parse_levels(lines):
    """Return the log level of each line, or None. A continuation line has its record's level."""
    levels = []
    level = None
    for line in lines:
        if RECORD_START.match(line):
            match = LOG_LEVEL.search(line)
            level = (match.group(1) or match.group(2)).lower() if match else None
        levels.append(level)
    return levels


def has_warnings(lines):
    """Return whether any line is marked as a warning or worse."""
    return any(level and level not in INFORMATIONAL_LEVELS for level in parse_levels(lines))


def drop_informational_lines(lines):
    """Return the warnings, the errors and the lines without a level."""
    levels = parse_levels(lines)
    return [line for index, line in enumerate(lines) if levels[index] not in INFORMATIONAL_LEVELS]


def fold_repeats(lines):
    """Collapse repeated lines. Return (line, count) pairs in the order of the log.

    Lines count as equal if they differ only in numbers and IDs. When a line or a block of lines
    repeats back to back, only its last occurrence is kept.
    """
    # Interning makes the many comparisons in find_cycles cheap.
    keys = [sys.intern(VARIABLE_PART.sub("0", line)) for line in lines]
    counted = [(line, 1) for line in lines]
    # A block may itself contain repeated lines, which only a later pass can collapse.
    for _ in range(MAX_FOLD_PASSES):
        cycles = find_cycles(keys)
        counts = [count for _, count in counted]
        kept = []  # type: list[int]
        start = 0
        while start < len(keys):
            repeated, period = cycles[start]
            last_block = start + repeated
            for index in range(start, last_block):
                counts[index + period] += counts[index]
            kept.extend(range(last_block, last_block + period))
            start = last_block + period
        if len(kept) == len(keys):
            break
        counted = [(counted[index][0], counts[index]) for index in kept]
        keys = [keys[index] for index in kept]
    return counted


def find_cycles(keys):
    """Find the blocks of ``keys`` that repeat back to back, as the lines of a crash loop do.

    Return a (repeated, period) pair for each index. Starting at that index, ``repeated`` keys each
    occur again ``period`` keys later. For example, the first pair for a, b, a, b, a, b is (4, 2). A
    block counts only if it repeats in full at least once. Where none starts, the pair is (0, 1).
    """
    cycles = [(0, 1)] * len(keys)
    if len(set(keys)) == len(keys):
        return cycles
    for period in range(1, min(MAX_CYCLE_LINES, len(keys) // 2) + 1):
        repeated = 0
        for index in reversed(range(len(keys) - period)):
            repeated = repeated + 1 if keys[index] == keys[index + period] else 0
            if repeated >= period and repeated > cycles[index][0]:
                cycles[index] = (repeated, period)
    return cycles


# Entry points


def read_concurrently(request):
    """Return (log name, entries) pairs, and the results of ``diagnose_unit`` by log name."""
    readers = [
        ("minion", lambda: read_minion_log(request)),
        ("kubelet", lambda: read_journal("kubelet", request)),
        ("containerd", lambda: read_journal("containerd", request)),
        ("static Pods", lambda: read_static_pod_logs(request)),
    ]
    parts = {
        name: [build_log_entry(name, "", problem="reading it timed out")] for name, _ in readers
    }
    diagnoses = {}

    def run_reader(name, read):
        try:
            parts[name] = read()
        except Exception as error:
            parts[name] = [
                build_log_entry(name, "", problem=type(error).__name__ + ": " + str(error))
            ]

    def run_diagnosis(name, unit):
        diagnoses[name] = diagnose_unit(unit, request["seconds"])

    deadline = time.monotonic() + request["seconds"]
    # Each log has its own thread, so that a hung file system does not delay the others.
    threads = []
    for name, read in readers:
        threads.append(threading.Thread(target=run_reader, args=(name, read), daemon=True))
    for name, unit in UNITS.items():
        threads.append(threading.Thread(target=run_diagnosis, args=(name, unit), daemon=True))
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(max(0, deadline - time.monotonic()))
    # Return copies, because threads that are still running may write to the dictionaries.
    return [(name, parts[name]) for name, _ in readers], dict(diagnoses)


def collect_logs(request):
    """Return the last lines of the minion, kubelet, containerd and static Pod logs.

    Each log is an entry from ``build_log_entry``. One that cannot be read within
    ``request["seconds"]`` has an error message instead of lines. If a systemd unit has failed, the
    other logs are reduced to their warnings and errors.
    """
    request = dict(DEFAULT_REQUEST, **request)
    parts_by_log, diagnoses = read_concurrently(request)
    any_unit_failed = any(has_failed for _, has_failed in diagnoses.values())
    all_parts = []
    for name, parts in parts_by_log:
        state, has_failed = diagnoses.get(name, ([], False))
        for part in parts:
            part["state"] = state
            only_warnings = any_unit_failed and not has_failed
            # One start of containerd logs more lines than the default limit, which would push out
            # an earlier warning.
            if name == "containerd" and has_warnings(part["lines"]):
                only_warnings = True
            shorten_log_entry(part, request, only_warnings)
            all_parts.append(part)
    return all_parts


def main(arguments):
    """Print the response on one line, and exit without waiting for hung threads."""
    parts = collect_logs(json.loads(arguments[0]) if arguments else {})
    print(MARK + json.dumps({"parts": parts}), flush=True)
    os._exit(0)


if __name__ == "__main__":
    main(sys.argv[1:])
