#!/bin/sh
""":"
# A minimal Rocky 8 only has platform-python. MetalK8s adds the Python that comes with Salt.
for python in /usr/libexec/platform-python python3 /opt/saltstack/salt/bin/python3; do
    command -v "$python" >/dev/null 2>&1 && exec "$python" -I -S "$0" "$@"
done
echo "metalk8s-expand: this host has no Python: dnf install python3" >&2
exit 1
"""

# This is the `metalk8s-expand` command, which runs salt-run in the Salt master's container. It is
# installed as a single file, and must work on Python 3.6 with only the standard library.
#
# It enters the container itself, so that salt-run inherits the operator's streams. `kubectl exec`
# needs the API, and `crictl exec` loses the exit code. Both merge stderr into stdout if they
# allocate a terminal, and do not pass signals on if they do not.

import contextlib
import ctypes
import difflib
import json
import os
import re
import resource
import signal
import subprocess
import sys
import termios
from typing import Dict, List, NamedTuple, NoReturn, Optional, Sequence, Tuple

# The build fills these in: see launcher_files.py.
VERSION = ""
OVERVIEW = ""
FUNCTION_HELP: Dict[str, str] = {}
# For each argument of a function, whether it is a flag.
FUNCTION_ARGUMENTS: Dict[str, Dict[str, bool]] = {}

NAME = "metalk8s-expand"
RUNNER = "metalk8s_expand"
SALT_PROGRAMS = ("salt", "salt-key", "salt-run", "salt-ssh")
HELP_OPTIONS = ("-h", "--help")
BOOLEANS = ("true", "yes", "on", "false", "no", "off")
# salt-run accepts any abbreviation of its options, and takes any word as a value. So that it cannot
# swallow an argument, only these spellings are passed on.
SALT_FLAGS = (
    *("-d", "--doc", "--documentation", "-V", "--versions-report", "-T", "--make-token", "--"),
    *("--args-stdin", "--async", "--enable-profiling", "--hard-crash", "--quiet", "--skip-grains"),
    *("--force-color", "--force-colour", "--no-color", "--no-colour"),
    *("--out-file-append", "--output-file-append"),
)
PATH_PATTERN = r".*/.*|.*\.(json|log|out|txt|ya?ml)"
# The options with a value, each with a pattern for the values that are clearly not nodes.
SALT_VALUES = {
    option: pattern
    for options, pattern in (
        ("--out-file --output-file --log-file --profiling-path", PATH_PATTERN),
        ("-c --config-dir --saltfile", PATH_PATTERN),
        ("--out --output", "json|yaml|nested|raw|txt|pprint|quiet|table|highstate"),
        ("-t --timeout --jid --out-indent --output-indent", r"-?\d+"),
        ("--state-output --state_output", "(full|terse|mixed|changes|filter)(_id)?"),
        ("--state-verbose --state_verbose", "(?i)true|false"),
        ("--no-parse", "nodes?|plan|version"),
        # Salt fails if one of these is wrong.
        ("-l --log-level --log-file-level -a --auth --eauth --external-auth", r"\w+"),
        # Only an explicit "=" makes these clear, because Salt ignores them without --auth.
        ("--username --password", "(?!)"),
    )
    for option in options.split()
}
# This tells the library to suggest commands in this launcher's form.
LAUNCHER_VARIABLE = "METALK8S_EXPAND_LAUNCHER"
PASSED_VARIABLES = ("TERM", "NO_COLOR", "METALK8S_EXPAND_TRACE")
FORWARDED_SIGNALS = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGQUIT)
CGROUP_ROOT = "/sys/fs/cgroup"
CRICTL_TIMEOUT_S = 30
PR_CAPBSET_DROP = 24

# These have the same meaning as the runner's exit codes.
EXIT_FAILED = 1
EXIT_INVALID = 2
EXIT_UNREACHABLE = 4


class LaunchError(Exception):
    """The command could not start, or was killed."""

    def __init__(self, exit_code: int, message: str, hint: str) -> None:
        super().__init__(f"{NAME}: {message}\n  do next: {hint}")
        self.exit_code = exit_code


class Container(NamedTuple):
    """The Salt master's container."""

    pid: int
    environment: Dict[str, str]


def main(arguments: Sequence[str]) -> int:
    """Print help, or run the command that the arguments stand for. Return the exit code."""
    if arguments and arguments[0] in SALT_PROGRAMS:
        return run_in_master(arguments)
    if arguments and arguments[0] == "help":
        arguments = [*arguments[1:], "--help"]
    if asks_for_version(arguments):
        print(NAME, VERSION)
        return 0

    position = find_function(arguments)
    if any(option in arguments for option in HELP_OPTIONS):
        print(OVERVIEW if position is None else FUNCTION_HELP[parse_function(arguments[position])])
        return 0
    if position is None:
        print(OVERVIEW, file=sys.stderr)
        return EXIT_INVALID
    return run_in_master(build_runner_command(arguments, position))


def asks_for_version(arguments: Sequence[str]) -> bool:
    """Return whether to print the version. ``add_node --version X`` sets a node's instead."""
    if "--version" not in arguments:
        return False
    position = arguments.index("--version")
    follows_function = any(map(parse_function, arguments[:position]))
    return not (follows_function and starts_with_value(arguments[position + 1 :]))


def parse_function(word: str) -> str:
    """Return the function that a word names, with hyphens or underscores, or an empty string."""
    name = word.replace("-", "_")
    return name if name in FUNCTION_HELP else ""


def find_function(arguments: Sequence[str]) -> Optional[int]:
    """Return the position of the function, which may follow options such as ``-l debug``.

    An unknown function is rejected here, because salt-run would exit with 0.
    """
    may_be_value = False
    for position, word in enumerate(arguments):
        if parse_function(word):
            return position
        is_option = word.startswith("-")
        if not is_option and not may_be_value:
            similar = difflib.get_close_matches(word.lower().rpartition(".")[2], FUNCTION_HELP, 1)
            suggestion = f"; did you mean {similar[0]}?" if similar else ""
            message = f"unknown function {word!r}{suggestion}"
            raise LaunchError(EXIT_INVALID, message, f"list the functions: {NAME} --help")
        may_be_value = is_option and "=" not in word
    return None


def build_runner_command(arguments: Sequence[str], position: int) -> List[str]:
    """Return the salt-run command, with ``--dry-run`` and the like turned into ``name=value``."""
    function = parse_function(arguments[position])
    before, leading = extract_arguments(function, arguments[:position])
    after, trailing = extract_arguments(function, arguments[position + 1 :])
    converted = leading + trailing
    for argument in converted:
        name = argument.partition("=")[0]
        # Salt would silently use the last value.
        if sum(word.startswith(f"{name}=") for word in converted + after) > 1:
            raise describe_misuse(function, f"{name} is given more than once")
    # Without its nodes, such a function changes all of them.
    if {"nodes", "dry_run"} <= set(FUNCTION_ARGUMENTS[function]):
        ensure_no_lost_node(function, before + converted + after)
    return ["salt-run", *before, f"{RUNNER}.{function}", *converted, *after]


def ensure_no_lost_node(function: str, words: Sequence[str]) -> None:
    """Raise an error if no node is named, but the value of one of Salt's options may be one."""
    pairs = [(words[index - 1] if index else "", word) for index, word in enumerate(words)]
    for previous, word in pairs:
        if word.startswith("nodes=") or (starts_with_value([word]) and previous not in SALT_VALUES):
            return
    for option, value in pairs:
        if option in SALT_VALUES and not is_clear_value(option, value):
            problem = f"{value!r} may be a node or the value of {option}"
            raise describe_misuse(function, f"{problem}; write the option as --OPTION=VALUE")


def is_clear_value(option: str, value: str) -> bool:
    return "=" not in value and bool(re.fullmatch(SALT_VALUES[option], value))


def extract_arguments(function: str, words: Sequence[str]) -> Tuple[List[str], List[str]]:
    """Return the words that stay as they are, and the function's options as ``name=value``."""
    # Convert the options of all functions, so that the runner rejects those that do not apply.
    tables = ({"test": True}, *FUNCTION_ARGUMENTS.values(), FUNCTION_ARGUMENTS[function])
    is_flag = {name: value for table in tables for name, value in table.items()}

    remaining = list(words)
    unchanged, converted = [], []
    while remaining:
        word = remaining.pop(0)
        option, equals, value = word.partition("=")
        name = option[2:].replace("-", "_") if option.startswith("--") else ""
        # In "remove_node NODE --confirm true", Salt would pass a leftover "true" as force.
        precedes_boolean = bool(remaining) and remaining[0].lower() in BOOLEANS
        if name.startswith("no_") and is_flag.get(name[3:]):
            if equals or precedes_boolean:
                raise describe_misuse(function, f"{option} takes no value")
            converted.append(f"{name[3:]}=False")
        elif not word.startswith("-"):
            unchanged.append(word)
        elif name not in is_flag:
            unchanged += take_salt_option(function, word, remaining)
        elif equals:
            converted.append(f"{name}={value}")
        elif is_flag[name] and not precedes_boolean:
            converted.append(f"{name}=True")
        elif starts_with_value(remaining):
            converted.append(f"{name}={remaining.pop(0)}")
        elif name in FUNCTION_ARGUMENTS[function]:
            raise describe_misuse(function, f"{option} needs a value")
        else:
            converted.append(f"{name}=True")
    return unchanged, converted


def take_salt_option(function: str, word: str, remaining: List[str]) -> List[str]:
    """Return one of salt-run's options with its value, which is taken from ``remaining``."""
    option = word.partition("=")[0]
    if word in SALT_VALUES:
        value = remaining.pop(0) if remaining else ""
        if not is_clear_value(word, value) and not (value and starts_with_value([value])):
            raise describe_misuse(function, f"{word} needs a value")
        return [word, value]
    is_long = word.startswith("--") and option in SALT_VALUES
    is_short = word[:2] in SALT_VALUES and re.fullmatch(SALT_VALUES[word[:2]], word[2:])
    if word in SALT_FLAGS or is_long or is_short:
        return [word]
    own = ["--" + name.replace("_", "-") for name in FUNCTION_ARGUMENTS[function]]
    similar = difflib.get_close_matches(option, [*own, *SALT_FLAGS, *SALT_VALUES], 1)
    suggestion = f"; did you mean {similar[0]}?" if similar else ""
    raise describe_misuse(function, f"unknown option {option!r}{suggestion}")


def starts_with_value(words: Sequence[str]) -> bool:
    """Return whether the first word is neither an option nor a named argument."""
    return bool(words) and not re.match(r"-|\w+=", words[0])


def describe_misuse(function: str, problem: str) -> LaunchError:
    hint = f"show its arguments: {NAME} {function} --help"
    return LaunchError(EXIT_INVALID, f"{function}: {problem}", hint)


def find_master() -> Container:
    """Ask the container runtime, which needs neither the Kubernetes API nor the node's name."""
    container_ids = run_crictl(
        "ps",
        "--quiet",
        "--state=Running",
        "--label=io.kubernetes.pod.namespace=kube-system",
        "--label=io.kubernetes.container.name=salt-master",
    ).split()
    containers = list(filter(None, map(inspect_container, container_ids)))
    if len(containers) == 1:
        return containers[0]
    if containers:
        raise LaunchError(
            EXIT_UNREACHABLE,
            f"{len(containers)} Salt master containers are running, so nothing was started",
            "try again when only one is left: crictl ps --name '^salt-master$'",
        )
    raise LaunchError(
        EXIT_UNREACHABLE,
        "the Salt master is not running on this host, so nothing was started",
        "if it is restarting, try again in a minute; otherwise find out why:\n"
        "    systemctl status kubelet\n"
        "    crictl logs --tail=20 $(crictl ps --all --quiet --latest --name '^salt-master$')",
    )


def inspect_container(container_id: str) -> Optional[Container]:
    """Return a container's process and environment, or None if it has just exited."""
    try:
        info = json.loads(run_crictl("inspect", container_id))["info"]
        if not info["pid"]:
            return None
        variables = info["runtimeSpec"]["process"]["env"]
        return Container(info["pid"], dict(entry.split("=", 1) for entry in variables))
    except (ValueError, LookupError, TypeError) as error:
        raise LaunchError(
            EXIT_UNREACHABLE,
            f"cannot parse crictl's description of the Salt master's container: {error!r}",
            f"run salt-run {RUNNER}.FUNCTION in the container: crictl exec -it {container_id} bash",
        ) from error


def run_crictl(*arguments: str) -> str:
    try:
        process = subprocess.run(
            ["crictl", *arguments],
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            encoding="utf-8",
            errors="replace",
            timeout=CRICTL_TIMEOUT_S,
            check=False,
        )
    except (OSError, subprocess.TimeoutExpired) as error:
        cause = str(error)
    else:
        if process.returncode == 0:
            return process.stdout
        cause = process.stderr.strip().rpartition("\n")[2]
    raise LaunchError(
        EXIT_UNREACHABLE,
        f"cannot look for the Salt master's container: {cause}",
        "on the bootstrap node, check the container runtime: systemctl status containerd",
    )


def run_in_master(command: Sequence[str]) -> int:
    """Run a command in the master's container, pass signals on to it, and return its exit code."""
    if os.geteuid() != 0:
        raise LaunchError(EXIT_FAILED, "root is required", "run the same command with sudo")
    container = find_master()
    set_up_input(command)

    # A signal that comes before the handlers must wait for them.
    signal.pthread_sigmask(signal.SIG_BLOCK, FORWARDED_SIGNALS)
    try:
        # This takes effect for children only.
        enter_namespace(container, "pid")
        child = os.fork()
    except OSError as error:
        raise describe_failed_start(command, error) from error
    if child == 0:
        execute(container, command)
    return wait_for(child, command[0])


def set_up_input(command: Sequence[str]) -> None:
    """The command has no job control, so in the background it must not read the shell's input."""
    may_prompt = any(re.fullmatch(r"confirm=(true|yes|on|1)", word.lower()) for word in command)
    with contextlib.suppress(OSError, termios.error):
        if may_prompt and read_program_name(os.tcgetpgrp(0)) == b"sudo":
            # In a pipeline, sudo's use_pty keeps us in the background until we use the terminal.
            termios.tcdrain(0)
    with contextlib.suppress(OSError):
        if os.tcgetpgrp(0) != os.getpgrp():
            os.dup2(os.open(os.devnull, os.O_RDONLY), 0)


def read_program_name(pid: int) -> bytes:
    with open(f"/proc/{pid}/comm", "rb") as file:
        return file.read().strip()


def wait_for(child: int, program: str) -> int:
    interruptions: List[int] = []

    def forward(number: int, frame: object) -> None:
        if number != signal.SIGHUP:
            interruptions.append(number)
        with contextlib.suppress(ProcessLookupError):
            # A terminal sends its signals to the whole process group.
            reaches_group = number != signal.SIGTERM and os.getpgid(child) == child
            os.kill(-child if reaches_group else child, number)

    for number in FORWARDED_SIGNALS:
        signal.signal(number, forward)
    # Ctrl-Z would only appear to suspend the command.
    signal.signal(signal.SIGTSTP, signal.SIG_IGN)
    signal.pthread_sigmask(signal.SIG_UNBLOCK, FORWARDED_SIGNALS)

    _, status = os.waitpid(child, 0)
    if status == 0 and interruptions:
        # Salt's own handler exits with 0, which a script would take for success.
        return 128 + interruptions[0]
    if os.WIFEXITED(status):
        return os.WEXITSTATUS(status)
    if os.WTERMSIG(status) == signal.SIGKILL:
        raise LaunchError(
            128 + signal.SIGKILL,
            f"{program} was killed, as happens when the Salt master's container stops",
            f"see whether a run has to be resumed: {NAME} status",
        )
    return 128 + os.WTERMSIG(status)


def execute(container: Container, command: Sequence[str]) -> NoReturn:
    """Move this forked process into the container, and replace it with the command."""
    passed = {name: os.environ[name] for name in PASSED_VARIABLES if name in os.environ}
    environment = {"HOME": "/root", **container.environment, **passed, LAUNCHER_VARIABLE: "1"}
    try:
        # Otherwise Ctrl-C would come from both the terminal and the parent, which aborts a run.
        os.setsid()
        enter_container(container)
        signal.pthread_sigmask(signal.SIG_UNBLOCK, FORWARDED_SIGNALS)
        os.execvpe(command[0], list(command), environment)
    except OSError as error:
        print(describe_failed_start(command, error), file=sys.stderr, flush=True)
    finally:
        os._exit(EXIT_UNREACHABLE)


def enter_container(container: Container) -> None:
    # In its cgroups, the command stops with the container, and outlives the operator's login.
    for directory in set(list_cgroups(str(container.pid))) - set(list_cgroups("self")):
        # The host does not have to mount every hierarchy.
        if os.path.exists(f"{directory}/cgroup.procs"):
            with open(f"{directory}/cgroup.procs", "w") as processes:
                # 0 stands for the process that writes it.
                processes.write("0")
    # A login shell's limit on open files is too low for many parallel SSH connections.
    _, hard_limit = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard_limit, hard_limit))
    os.umask(0o022)
    limit_capabilities(container)

    root = os.open(f"/proc/{container.pid}/root", os.O_RDONLY)
    # The mount namespace comes last, because it has another /proc.
    for kind in ("ipc", "uts", "net", "mnt"):
        enter_namespace(container, kind)
    os.fchdir(root)
    os.chroot(".")


def enter_namespace(container: Container, kind: str) -> None:
    with open(f"/proc/{container.pid}/ns/{kind}", "rb") as namespace:
        # os.setns needs Python 3.12.
        call_libc("setns", namespace.fileno(), 0)


def limit_capabilities(container: Container) -> None:
    """Give the command only the container's capabilities. This process keeps its own until exec.

    With more, its jobs would be hidden from a run that salt-api or a reactor starts: a process may
    not read the namespaces of a more privileged one.
    """
    excess = read_bounding_set("self") & ~read_bounding_set(str(container.pid))
    for capability in range(excess.bit_length()):
        if excess & (1 << capability):
            call_libc("prctl", PR_CAPBSET_DROP, capability)


def read_bounding_set(pid: str) -> int:
    with open(f"/proc/{pid}/status", "rb") as status:
        return next(int(line.split()[1], 16) for line in status if line.startswith(b"CapBnd:"))


def call_libc(function: str, *arguments: int) -> None:
    if ctypes.CDLL(None, use_errno=True)[function](*map(ctypes.c_long, arguments)):
        code = ctypes.get_errno()
        raise OSError(code, os.strerror(code), function)


def list_cgroups(pid: str) -> List[str]:
    """Return the directories of a process's cgroups, with cgroup v1, v2 or both."""
    unified = "unified" if os.path.isdir(f"{CGROUP_ROOT}/unified") else "."
    directories = []
    with open(f"/proc/{pid}/cgroup") as memberships:
        for line in memberships.read().splitlines():
            _, controllers, path = line.split(":", 2)
            hierarchy = controllers.replace("name=", "") or unified
            directories.append(f"{CGROUP_ROOT}/{hierarchy}{path}")
    return directories


def describe_failed_start(command: Sequence[str], error: OSError) -> LaunchError:
    return LaunchError(
        EXIT_UNREACHABLE,
        f"cannot start {command[0]} in the Salt master's container: {error}",
        "check that the container is running, and try again: crictl ps --name '^salt-master$'",
    )


if __name__ == "__main__":
    # Without these, Ctrl-C and `--help | head` would print a traceback.
    if signal.getsignal(signal.SIGINT) is signal.default_int_handler:
        signal.signal(signal.SIGINT, signal.SIG_DFL)
    signal.signal(signal.SIGPIPE, signal.SIG_DFL)
    try:
        sys.exit(main(sys.argv[1:]))
    except LaunchError as failure:
        print(failure, file=sys.stderr)
        sys.exit(failure.exit_code)
