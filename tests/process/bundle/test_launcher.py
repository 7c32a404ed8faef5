"""Test the ``metalk8s-expand`` command against a container whose ``salt-run`` is a script."""

import importlib
import json
import os
import pty
import signal
import subprocess
import sys
from pathlib import Path

import psutil
import pytest
from salt.utils.parsers import SaltRunOptionParser

from bundle import api_runner, build, launcher, launcher_files
from installer import paths
from metalk8s_expand.cluster.config.node_entry import NODE_KEYS
from metalk8s_expand.runs.options import list_optional_flags
from tests import old_python
from tests.timing import GENEROUS_S

PYTHON = old_python.python_3_6() or Path(sys.executable)
FILES = launcher_files.collect_files(build.ROOT, "1.2.3")
PRINT_ARGUMENTS = 'printf "%s\\n" "$@"'

requires_root = pytest.mark.skipif(os.geteuid() != 0, reason="needs root, for namespaces")


class Bootstrap:
    """A host with the command on it, and with no other program than those that a test adds."""

    def __init__(self, directory):
        self.directory = directory
        (directory / "launcher").write_bytes(FILES[paths.LAUNCHER])

    def add_program(self, name, script):
        (self.directory / name).write_text(f"#!/bin/sh\n{script}\n")
        (self.directory / name).chmod(0o755)

    def start(self, *arguments, prefix=(), **streams):
        return subprocess.Popen(
            [*prefix, PYTHON, "-I", "-S", self.directory / "launcher", *arguments],
            env={"PATH": str(self.directory), "LC_ALL": "C", "TERM": "vt100", "https_proxy": "x"},
            text=True,
            **{"stdout": subprocess.PIPE, "stderr": subprocess.PIPE, **streams},
        )

    def run(self, *arguments):
        with self.start(*arguments) as process:
            stdout, stderr = process.communicate(timeout=GENEROUS_S)
        return process.returncode, stdout, stderr


def format_crictl(container_ids, pid, variables=()):
    """Return a script that lists these containers, and describes each in the same way."""
    info = json.dumps({"info": {"pid": pid, "runtimeSpec": {"process": {"env": variables}}}})
    return f"if [ $1 = ps ]; then echo {container_ids}; else echo '{info}'; fi"


@pytest.fixture
def host(tmp_path):
    return Bootstrap(tmp_path)


@pytest.fixture
def master(host):
    """Start the container, and yield its first process."""
    unshare = ["unshare", "--pid", "--mount", "--uts", "--ipc", "--net", "--fork", "--mount-proc"]
    command = [
        *unshare,
        "setpriv",
        "--bounding-set=-sys_admin,-sys_ptrace",
        "sh",
        "-c",
        "echo ready; exec cat",
    ]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as container:
        container.stdout.readline()
        [process] = psutil.Process(container.pid).children()
        variables = [f"PATH={host.directory}:/usr/bin:/bin", "IMAGE=a=b"]
        host.add_program("crictl", format_crictl("c1", process.pid, variables))
        yield process


def test_version_and_overview_need_no_master(host):
    assert host.run("--version") == (0, "metalk8s-expand 1.2.3\n", "")
    code, overview, _ = host.run("--help")
    assert code == 0
    assert [name for name in api_runner.FUNCTIONS if f"\n  {name}  " not in overview] == []
    assert max(map(len, overview.splitlines())) <= 80
    assert host.run() == (2, "", overview)


@pytest.mark.parametrize("words", ["remove_node --help", "remove_node w-1 -h", "help remove_node"])
def test_help_of_a_function_has_its_arguments_and_examples(host, words):
    code, text, _ = host.run(*words.split())

    assert code == 0
    assert "\n--drain-timeout-s VALUE, drain_timeout_s=VALUE\n" in text
    assert "metalk8s-expand remove_node worker-1 dry_run=True" in text
    assert "salt-run" not in text


@pytest.mark.parametrize("function", [name for name in api_runner.FUNCTIONS if "_" in name])
def test_function_with_hyphens_has_the_same_help(host, function):
    expected = host.run(function, "--help")

    assert expected[0] == 0
    assert host.run(function.replace("_", "-"), "--help") == expected
    assert host.run("help", function.replace("_", "-")) == expected


@pytest.mark.parametrize("word", ["remove-nodes", "Remove_Node", "metalk8s_expand.remove_node"])
def test_unknown_function_is_rejected_with_a_suggestion(host, word):
    code, stdout, stderr = host.run(word, "plan")

    assert (code, stdout, " remove_node?" in stderr) == (2, "", True)


@pytest.mark.parametrize(
    "options",
    [
        "--plan",
        "--plan --force",
        "--plan dry_run=True",
        "--no-force=1",
        "--no-confirm yes",
        "--force force=False",
        "--plan a --plan b",
    ],
)
def test_incomplete_or_ambiguous_option_is_rejected(host, options):
    code, _, stderr = host.run("remove_node", "w-1", *options.split())

    assert (code, "metalk8s-expand remove_node --help" in stderr) == (2, True)


@pytest.mark.parametrize(
    "words",
    [
        "expand --prof worker",
        "expand --prof=worker",
        "expand --conf w-1",
        "expand -confirm",
        "expand --out-file w-1",
        "expand --out w-1",
        "expand --out-file --dry-run w-1",
        "--out-file expand w-1",
        "remove_node w-1 --forc",
        "remove_node w-1 --out-file dry_run=True",
        "remove_node w-1 -Tc dry_run=True",
        "remove_node w-1 --dry-run --out-file",
    ],
)
def test_salt_option_that_may_take_an_argument_is_rejected(host, words):
    code, _, stderr = host.run(*words.split())

    assert (code, "--help" in stderr) == (2, True)


def test_command_knows_the_options_of_salt_run():
    for option in SaltRunOptionParser()._get_all_options():
        known = launcher.SALT_VALUES if option.takes_value() else launcher.SALT_FLAGS
        assert set(str(option).split("/")) <= {*known, *launcher.HELP_OPTIONS, "--version"}


def test_build_knows_the_arguments_that_signatures_do_not_show():
    importlib.import_module("metalk8s_expand.commands.replace_node")

    assert set(launcher_files.NODE_ARGUMENTS) == set(NODE_KEYS)
    assert set(launcher_files.OPTIONAL_FLAGS) == set(list_optional_flags())


@requires_root
@pytest.mark.parametrize(
    ("crictl", "command"),
    [
        ("true", "systemctl status kubelet"),
        ("exit 1", "systemctl status containerd"),
        (format_crictl("c1", pid=0), "systemctl status kubelet"),
        (format_crictl("c1 c2", pid=1), "crictl ps --name"),
        ("echo c1", "crictl exec -it c1"),
    ],
)
def test_missing_master_is_reported_with_a_next_command(host, crictl, command):
    host.add_program("crictl", crictl)

    code, stdout, stderr = host.run("plan")

    assert (code, stdout, command in stderr) == (4, "", True)


@requires_root
@pytest.mark.usefixtures("master")
class TestInTheContainer:
    @pytest.mark.parametrize(
        ("typed", "passed"),
        [
            (
                ["plan", "w-*", "ssh={a: 'é'}", ""],
                ["metalk8s_expand.plan", "w-*", "ssh={a: 'é'}", ""],
            ),
            (["-l", "debug", "logs", "plan"], ["-l", "debug", "metalk8s_expand.logs", "plan"]),
            (["salt-run", "jobs.active", "--help"], ["jobs.active", "--help"]),
        ],
    )
    def test_arguments_arrive_unchanged(self, host, typed, passed):
        host.add_program("salt-run", PRINT_ARGUMENTS)
        assert host.run(*typed)[1].splitlines() == passed

    @pytest.mark.parametrize(
        ("typed", "passed"),
        [
            ("expand --dry-run w-1 --max-parallel 3", "expand dry_run=True max_parallel=3 w-1"),
            ("expand --out-file a.json --out json -t5", "expand --out-file a.json --out json -t5"),
            ("expand w-1 --out-file result", "expand w-1 --out-file result"),
            ("expand --out-file result w-1", "expand --out-file result w-1"),
            ("expand --nodes w-1 --out-file result", "expand nodes=w-1 --out-file result"),
            ("status --out-file result", "status --out-file result"),
            ("expand --out-file=a=b --dry-run", "expand dry_run=True --out-file=a=b"),
            ("--wait_s=5 --test expand --probe", "expand wait_s=5 test=True probe=True"),
            ("expand --no-probe --no-color -l info", "expand probe=False --no-color -l info"),
            ("remove_node w-1 --force --force-color", "remove_node force=True w-1 --force-color"),
            ("remove_node w-1 --confirm true", "remove_node confirm=true w-1"),
            ("add_node w-1 --version 134.0.0 wait_s=1", "add_node version=134.0.0 w-1 wait_s=1"),
            ("plan --preflight w-1 --profile worker", "plan preflight=True profile=worker w-1"),
            ("expand --force --plan=", "expand force=True plan="),
            ("expand --preflight", "expand preflight=True"),
            ("--dry-run remove-node w-1", "remove_node dry_run=True w-1"),
            ("add-node w-1 --version 134.0.0", "add_node version=134.0.0 w-1"),
            ("check-ssh add-node", "check_ssh add-node"),
        ],
    )
    def test_options_become_arguments(self, host, typed, passed):
        host.add_program("salt-run", PRINT_ARGUMENTS)
        assert host.run(*typed.split())[1].splitlines() == f"metalk8s_expand.{passed}".split()

    @pytest.mark.parametrize("code", [0, 8, 10])
    def test_streams_and_exit_code_pass_through(self, host, code):
        host.add_program("salt-run", f"echo result; echo progress >&2; exit {code}")
        assert host.run("expand") == (code, "result\n", "progress\n")

    def test_command_has_the_namespaces_of_the_container(self, host, master):
        kinds = ["pid", "mnt", "uts", "ipc", "net"]
        host.add_program("salt-run", f"cd /proc/self/ns; readlink {' '.join(kinds)}")

        expected = [os.readlink(f"/proc/{master.pid}/ns/{kind}") for kind in kinds]
        assert host.run("plan")[1].split() == expected

    def test_command_has_the_capabilities_of_the_container(self, host, master):
        host.add_program("salt-run", "grep ^Cap /proc/self/status")

        code, capabilities, _ = host.run("plan")

        assert code == 0
        assert capabilities in Path(f"/proc/{master.pid}/status").read_text()

    def test_interrupted_command_does_not_exit_with_0(self, host):
        host.add_program("salt-run", "trap 'exit 0' INT; (echo started; exec sleep 600)")
        with host.start("preflight") as process:
            process.stdout.readline()
            process.send_signal(signal.SIGINT)
            assert process.wait(GENEROUS_S) == 130

    def test_background_job_cannot_read_the_terminal(self, host):
        host.add_program("salt-run", "readlink /proc/self/fd/0")
        keyboard, terminal = pty.openpty()
        shell = ("/usr/bin/setsid", "--ctty", "/bin/bash", "-mc", '"$@" & wait', "bash")
        with host.start("expand", prefix=shell, stdin=terminal, stderr=terminal) as process:
            output, _ = process.communicate(timeout=GENEROUS_S)
        os.close(keyboard)
        os.close(terminal)

        assert output == "/dev/null\n"

    @pytest.mark.skipif(not Path("/usr/bin/sudo").exists(), reason="needs sudo")
    def test_prompt_works_in_a_pipeline_under_sudo(self, host):
        """Debian's sudoers has use_pty."""
        host.add_program("salt-run", 'test -t 0 && read answer; echo "[$answer]"')
        keyboard, terminal = pty.openpty()
        pipeline = '/usr/bin/sudo /usr/bin/env "PATH=$PATH" "$@" | /bin/cat'
        shell = ("/usr/bin/setsid", "--ctty", "/bin/bash", "-mc", pipeline, "bash")
        streams = {"stdin": terminal, "stderr": terminal}
        with host.start("expand", "--confirm", prefix=shell, **streams) as process:
            os.write(keyboard, b"yes\n")
            output, _ = process.communicate(timeout=GENEROUS_S)
        os.close(keyboard)
        os.close(terminal)

        assert output == "[yes]\n"

    def test_command_has_the_environment_of_the_container(self, host):
        host.add_program(
            "salt-run", "echo $IMAGE $TERM $HOME $METALK8S_EXPAND_LAUNCHER $https_proxy"
        )
        assert host.run("plan")[1].split() == ["a=b", "vt100", "/root", "1"]

    def test_missing_program_is_reported(self, host):
        code, _, stderr = host.run("salt-ssh")
        assert (code, "Traceback" in stderr) == (4, False)

    def test_prompt_and_one_ctrl_c_arrive_while_stdout_is_redirected(self, host):
        script = """
            trap 'echo interrupted; stop=1' INT
            test -t 0 && test -t 2 && read answer; echo $answer
            until [ "$stop" ]; do sleep 0.1; done
            sleep 0.5; exit 10
        """
        host.add_program("salt-run", script)
        keyboard, terminal = pty.openpty()
        prefix = ("/usr/bin/setsid", "--ctty")
        with host.start("expand", prefix=prefix, stdin=terminal, stderr=terminal) as process:
            os.write(keyboard, b"yes\n")
            answer = process.stdout.readline()
            os.write(keyboard, b"\x03")
            output, _ = process.communicate(timeout=GENEROUS_S)
        os.close(keyboard)
        os.close(terminal)

        assert (answer, output, process.returncode) == ("yes\n", "interrupted\n", 10)

    @pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGKILL])
    def test_signal_and_death_of_the_container_give_the_usual_exit_code(self, host, master, number):
        host.add_program("salt-run", "echo started; exec sleep 600")
        with host.start("expand") as process:
            process.stdout.readline()
            (master if number == signal.SIGKILL else process).send_signal(number)
            assert process.wait(GENEROUS_S) == 128 + number


@pytest.mark.parametrize(
    ("line", "expected"),
    [
        ("rep", ["replace_node", "report"]),
        ("expand w-1 con", ["confirm=True"]),
        ("expand confirm=", ["True"]),
        ("--out=json remove_node force=True dr", ["drain_timeout_s=", "dry_run=True"]),
        ("add_node w-1 add", ["address="]),
        ("remove_node w-1 --dr", ["--drain-timeout-s", "--dry-run"]),
        ("remove-", ["remove-node"]),
        ("remove-node w-1 --dr", ["--drain-timeout-s", "--dry-run"]),
        ("status --no", ["--no-certificates"]),
        ("salt-key rep", []),
    ],
)
def test_bash_completes_functions_and_arguments(line, expected):
    call = 'COMP_LINE=$0; COMP_POINT=${#0}; _metalk8s_expand; echo "${COMPREPLY[@]}"'
    command = ["bash", "-c", FILES[paths.COMPLETION].decode() + call, f"metalk8s-expand {line}"]

    assert sorted(subprocess.check_output(command, text=True).split()) == expected
