"""Test the default target of the Makefile, and the runner behind ``make test``."""

import os
import re
import signal
import subprocess
import sys

import pytest

from tests.extension import ROOT
from tests.timing import GENEROUS_S, HANG_S

# An outer make must not pass its options to the ones that these tests start.
ENVIRONMENT = {name: value for name, value in os.environ.items() if not name.startswith("MAKE")}
SUITES = f"""
good:
\t@echo '===== 3 passed, 1 deselected in 0.10s ====='
bad:
\t@echo 'FAILED tests/test_a.py::test_b - assert 1 == 2'
\t@echo '===== 1 failed, 2 passed in 61.00s (0:01:01) ====='
\t@false
later:
\t@touch later-ran
first:
\t@sleep 0.3; touch first-ended
second:
\t@test -e first-ended
settings:
\t@echo "$$(umask) [$$LAB_TREE]"
silent:
\t@echo waiting; timeout {HANG_S} cat pipe
endless:
\t@exec timeout --foreground {HANG_S} cat pipe
"""


@pytest.fixture
def start_suites(tmp_path):
    (tmp_path / "Makefile").write_text(SUITES)
    os.mkfifo(tmp_path / "pipe")

    def start(suites, setup=":", patch="suites.PROGRESS_INTERVAL_S = 0.1"):
        program = f"from tests import suites\n{patch}\nexit(suites.main())"
        return subprocess.Popen(
            [
                *build_prefix(setup),
                sys.executable,
                "-c",
                program,
                "--logs",
                "logs",
                *suites.split(),
            ],
            cwd=tmp_path,
            env={**ENVIRONMENT, "PYTHONPATH": str(ROOT)},
            stdout=subprocess.PIPE,
            text=True,
        )

    return start


def build_prefix(setup):
    """Return the start of a command line that runs a shell command before the rest."""
    return ["sh", "-c", f'{setup}; exec "$@"', "sh"]


def read_summary(process):
    output, _ = process.communicate(timeout=GENEROUS_S)
    return output.partition("== Summary\n")[2].splitlines()


def test_bare_make_only_prints_help():
    def make(*arguments):
        command = ["make", "--no-print-directory", *arguments]
        return subprocess.check_output(
            command, cwd=ROOT, env=ENVIRONMENT, text=True, timeout=GENEROUS_S
        )

    # Compare dry runs first, so that a regression does not start a cluster.
    assert make("--dry-run") == make("--dry-run", "help")
    targets = {line.split()[0] for line in make().splitlines() if line.startswith("  ")}
    assert targets >= {"demo", "check", "test"}


def test_selected_environment_is_created_from_its_own_requirements(tmp_path):
    output = subprocess.check_output(
        ["make", "--dry-run", "bench", "SALT=3007.9", f"CACHE={tmp_path}"],
        cwd=ROOT,
        env=ENVIRONMENT,
        text=True,
        timeout=GENEROUS_S,
    )

    assert re.findall(r"requirements\S*\.txt [\d.]+", output) == ["requirements-3007.txt 3007.9"]


def test_suites_do_not_overlap(start_suites):
    process = start_suites("first second")

    read_summary(process)

    assert process.returncode == 0


@pytest.mark.parametrize("target", ["test", "test-slow"])
def test_machine_without_containers_is_rejected_before_any_suite(target, tmp_path):
    # Without tests/, a regression cannot start the suites.
    for name in ("Makefile", "lab"):
        (tmp_path / name).symlink_to(ROOT / name)
    unprivileged = (
        ["setpriv", "--bounding-set=-sys_admin", "--inh-caps=-sys_admin"]
        if os.geteuid() == 0
        else []
    )

    result = subprocess.run(
        [*unprivileged, "make", target],
        cwd=tmp_path,
        env=ENVIRONMENT,
        capture_output=True,
        text=True,
        timeout=GENEROUS_S,
        check=False,
    )

    assert (result.returncode, result.stdout) == (2, "")
    assert "namespaces" in result.stderr
    assert "make check" in result.stderr


def test_failed_suite_does_not_stop_the_later_ones(start_suites, tmp_path):
    process = start_suites("bad later good")

    summary = read_summary(process)

    assert process.returncode == 1
    assert (tmp_path / "later-ran").exists()
    rows = [line for line in summary[:-1] if not line.startswith(" ")]
    assert [row.split()[:2] for row in rows] == [
        ["bad", "FAILED"],
        ["later", "passed"],
        ["good", "passed"],
    ]
    assert rows[0].endswith("1 failed, 2 passed")
    assert "tests/test_a.py::test_b" in summary[1]
    assert summary[-1].startswith("2 of 3 ")


def test_silent_suite_is_reported_while_it_runs(start_suites, tmp_path):
    process = start_suites("silent")

    assert any(line.endswith(": waiting\n") for line in process.stdout)

    (tmp_path / "pipe").write_text("")
    read_summary(process)
    assert process.returncode == 0


def test_suite_does_not_inherit_the_settings_of_the_shell(start_suites, tmp_path):
    read_summary(start_suites("settings", "umask 077; export LAB_TREE=133 MAKEFLAGS=n"))

    assert (tmp_path / "logs" / "settings.log").read_text() == "0022 []\n"


def test_signals_reach_the_processes_of_a_test():
    for number in (signal.SIGINT, signal.SIGHUP):
        assert subprocess.call(["sh", "-c", f"kill -{number:d} $$"]) == -number


def test_signals_also_reach_them_if_pytest_runs_in_the_background():
    test = f"{__file__}::{test_signals_reach_the_processes_of_a_test.__name__}"
    command = [*build_prefix("trap '' INT QUIT HUP"), sys.executable, "-m", "pytest", test]

    subprocess.run(command, cwd=ROOT, timeout=GENEROUS_S, check=True)


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM, signal.SIGHUP])
def test_interrupt_starts_no_further_suite(start_suites, tmp_path, number):
    process = start_suites("endless later")

    with (tmp_path / "pipe").open("w"):
        process.send_signal(number)
        summary = read_summary(process)

    assert process.returncode == 130
    assert not (tmp_path / "later-ran").exists()
    assert summary[-2].split() == ["later", "not", "run"]


def test_interrupt_reaches_a_suite_that_is_just_starting(start_suites):
    patch = """
def start_make(*arguments, start=suites.start_make):
    make = start(*arguments)
    suites.pipe = open("pipe", "w")
    suites.signal.raise_signal(suites.signal.SIGTERM)
    return make
suites.start_make = start_make
"""
    process = start_suites("endless", patch=patch)

    read_summary(process)

    assert process.returncode == 130
