"""Test the installer on MetalK8s 128 to 133, whose master has Salt 3002 and Python 3.6."""

from __future__ import annotations

import json
import os
import shutil
from collections.abc import Iterator, Sequence
from pathlib import Path

import mock
import pytest

from installer.host import Host
from tests.fakes.salt_container import MASTER_PID, PLUGINS, RUNNER, VERSION, FakeSaltContainer
from tests.unit.bundle.test_install import (
    BASE,
    CONFIGURATION,
    DECLARATION,
    FILES,
    NODES,
    SETTINGS,
    Killed,
    _environment,  # noqa: F401
    roots,
    run,
    snapshot,
    write_archive,
)

pytestmark = pytest.mark.heavy

OLD = "133.0.2"
INTERPRETER = "python/bin/python3"
FILES_3002 = {
    **FILES,
    INTERPRETER: "interpreter",
    "python/lib/json/__init__.py": "",
    "salt-3002/_runners/metalk8s_expand.py": "thin = 1\n",
    "salt-3002/_roster/metalk8s_expand.py": "roster = 1\n",
}


class OldContainer(FakeSaltContainer):
    """A host with MetalK8s 133, whose container can start an installed private interpreter."""

    def __init__(self, root: Path) -> None:
        super().__init__(root)
        self.interpreter_error = ""
        self.versions = "Salt Version:\n          Salt: 3002.9\n\n        Python: 3.6.8 (default)\n"
        self.nodes = {OLD: ["boot"]}
        self.set_version(OLD)
        self.set_archives(OLD)
        self.restart()

    def set_version(self, version: str) -> None:
        manifest = f"metalk8s.scality.com/version: {version}\n"
        self.write("/etc/kubernetes/manifests/salt-master.yaml", manifest)

    def upgrade(self) -> None:
        """Upgrade to MetalK8s 134, keeping the saltenv of 133."""
        self.versions = "  Salt: 3006.25\n  Python: 3.10.14\n"
        self.nodes = {VERSION: ["boot"]}
        self.set_version(VERSION)
        self.set_archives(OLD, VERSION)
        self.restart()

    def _salt_run(self, words: list[str]) -> tuple[int, str, str]:
        if words[0] == "saltutil.sync_roster":
            self._sync(words[1].partition("=")[2])
        result = super()._salt_run(words)
        if words[0] == "saltutil.sync_all" and "3002" in self.versions:
            # Salt 3002 does not bring rosters with this function.
            shutil.rmtree(self.path(f"{PLUGINS}/roster"), ignore_errors=True)
        return result

    def _salt(self, words: list[str]) -> tuple[int, str, str]:
        result = super()._salt(words)
        if "--list" not in words or "3002" not in self.versions:
            return result
        if "--static" in words:
            return 1, "", "KeyError: 'ret'"
        lines = [json.dumps({name: value}) for name, value in json.loads(result[1]).items()]
        return 1, "\n".join([*lines, "ERROR: Minions returned with non-zero exit code"]), ""

    def _exec(self, argv: list[str]) -> tuple[int, str, str]:
        if not argv[3].endswith(INTERPRETER):
            return super()._exec(argv)
        if not os.access(self.path(argv[3]), os.X_OK):
            return 126, "", "permission denied"
        return int(bool(self.interpreter_error)), "", self.interpreter_error


@pytest.fixture(autouse=True)
def machine() -> Iterator[mock.Mock]:
    with mock.patch.object(Host, "read_machine", return_value="x86_64") as read_machine:
        yield read_machine


@pytest.fixture
def host(tmp_path: Path) -> OldContainer:
    return OldContainer(tmp_path / "host")


@pytest.fixture
def archives(tmp_path: Path) -> dict[str, Path]:
    return {
        "plain": write_archive(tmp_path / "plain", FILES),
        "salt3002": write_archive(tmp_path / "salt3002", FILES_3002),
    }


@pytest.fixture
def archive(archives: dict[str, Path]) -> Path:
    return archives["salt3002"]


def get_tree(host: OldContainer) -> str:
    return str(host.started_with["metalk8s_expand_tree"])


def test_each_saltenv_gets_the_tree_for_its_salt(host: OldContainer, archive: Path) -> None:
    host.set_archives("127.0.1", "128.0.1", OLD, VERSION)
    assert run(archive, host) == 0
    tree = get_tree(host)
    assert {name: paths[1:] for name, paths in host.started_with["file_roots"].items()} == {
        "metalk8s-127.0.1": [],
        "metalk8s-128.0.1": [f"{tree}/salt-3002"],
        f"metalk8s-{OLD}": [f"{tree}/salt-3002"],
        f"metalk8s-{VERSION}": [f"{tree}/salt"],
    }
    assert host.path(f"{PLUGINS}/{RUNNER}").read_text() == "thin = 1\n"
    assert f"minions boot saltenv=metalk8s-{OLD}" in host.calls
    assert run(archive, host) == 0
    assert host.calls == ["status"]


def test_old_master_is_never_synced_from_a_new_saltenv(host: OldContainer, archive: Path) -> None:
    host.set_archives(VERSION)
    before = snapshot(host)
    assert run(archive, host) == 3
    assert snapshot(host) == before


def test_option_is_absent_without_an_old_saltenv(tmp_path: Path, archive: Path) -> None:
    new_host = FakeSaltContainer(tmp_path / "new")
    assert run(archive, new_host) == 0
    assert "metalk8s_expand_tree" not in new_host.started_with
    assert roots(new_host)[1].endswith("/salt")


@pytest.mark.parametrize(
    ("name", "version", "processor", "message"),
    [
        ("plain", OLD, "x86_64", "install metalk8s-expand-0.1.0-salt3002.tar.gz instead"),
        ("plain", "127.0.1", "x86_64", "at least 128 is required"),
        ("salt3002", "127.0.1", "x86_64", "at least 128 is required"),
        ("salt3002", OLD, "aarch64", "only on x86_64, not aarch64"),
        ("salt3002", VERSION, "x86_64", "Salt 3002.9: at least 3006.12"),
    ],
)
def test_unsuitable_host_is_left_as_it_is(
    host: OldContainer,
    archives: dict[str, Path],
    machine: mock.Mock,
    capsys: pytest.CaptureFixture[str],
    name: str,
    version: str,
    processor: str,
    message: str,
) -> None:
    host.set_version(version)
    machine.return_value = processor
    before = host.files("/etc", "/var")
    assert run(archives[name], host) == 3
    assert message in capsys.readouterr().err
    assert host.files("/etc", "/var") == before


def test_check_shows_the_option_and_changes_nothing(
    host: OldContainer, archive: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    before = snapshot(host)
    assert run(archive, host, "--check") == 0
    assert "metalk8s_expand_tree" in capsys.readouterr().out
    assert snapshot(host) == before


def test_interpreter_that_does_not_start_leaves_master_alone(
    host: OldContainer, archive: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    host.interpreter_error = "GLIBC_2.28 not found"
    assert run(archive, host) == 1
    assert "GLIBC_2.28 not found" in capsys.readouterr().err
    assert not host.path(CONFIGURATION).exists()
    assert host.calls == []
    host.interpreter_error = ""
    assert run(archive, host) == 0


def test_only_the_unresponsive_minion_is_reported(
    host: OldContainer, archive: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    host.nodes[OLD] = ["boot", "w-1", "w-2"]
    host.unresponsive_minions = {"w-1"}
    assert run(archive, host) == 0
    assert "could not sync w-1;" in capsys.readouterr().out


def test_mode_of_interpreter_is_repaired(host: OldContainer, archive: Path) -> None:
    run(archive, host)
    interpreter = host.path(f"{get_tree(host)}/{INTERPRETER}")
    interpreter.chmod(0o644)
    assert run(archive, host) == 0
    assert os.access(interpreter, os.X_OK)


def test_overwrite_does_not_keep_the_option_as_a_setting(host: OldContainer, archive: Path) -> None:
    run(archive, host)
    host.write(CONFIGURATION, host.path(CONFIGURATION).read_text() + "timeout: 7\n")
    assert run(archive, host, "--overwrite") == 0
    assert host.path(SETTINGS).read_text() == "timeout: 7\n"


@pytest.mark.parametrize("name", ["plain", "salt3002"])
def test_install_after_upgrade_of_metalk8s_keeps_declaration_and_reports(
    host: OldContainer, archives: dict[str, Path], name: str
) -> None:
    run(archives["salt3002"], host)
    old_tree = get_tree(host)
    report = "/var/cache/salt/metalk8s-expand/report.json"
    host.write(report, "{}")
    host.write(DECLARATION, NODES)
    host.write(f"{old_tree}/python/lib/json/__pycache__/__init__.pyc", "")
    host.upgrade()
    assert run(archives[name], host) == 0
    assert host.path(f"{PLUGINS}/{RUNNER}").read_text() == "runner = 1\n"
    assert host.path(DECLARATION).read_text() == NODES
    assert host.path(report).exists()
    assert host.path(old_tree).exists() == (name == "salt3002")
    assert run(archives[name], host) == 0
    assert host.calls == ["status"]


@pytest.mark.parametrize("name", ["plain", "salt3002"])
def test_either_archive_uninstalls(
    host: OldContainer, archives: dict[str, Path], name: str
) -> None:
    run(archives["salt3002"], host)
    host.write(f"{get_tree(host)}/python/lib/json/__pycache__/__init__.pyc", "")
    assert run(archives[name], host, "--uninstall") == 0
    assert not host.path(BASE).exists()
    assert host.files(PLUGINS) == {f"{PLUGINS}/runners/theirs.py": OLD}
    assert f"minions boot saltenv=metalk8s-{OLD}" in host.calls


def test_run_killed_while_removing_old_tree_is_completed(
    host: OldContainer, archives: dict[str, Path]
) -> None:
    run(archives["salt3002"], host)
    old_tree = get_tree(host)
    host.write(f"{old_tree}/python/lib/json/__pycache__/__init__.pyc", "")
    host.upgrade()
    with (
        mock.patch.object(Host, "remove_directory_if_empty", side_effect=Killed),
        pytest.raises(Killed),
    ):
        run(archives["plain"], host)
    assert run(archives["plain"], host) == 0
    assert not host.path(old_tree).exists()


def test_run_killed_after_copying_still_checks_interpreter(
    host: OldContainer, archive: Path
) -> None:
    run_command = host.run

    def kill_at_interpreter(argv: Sequence[str], timeout_s: int) -> tuple[int, str, str]:
        if any(word.endswith(INTERPRETER) for word in argv):
            raise Killed
        return run_command(argv, timeout_s)

    with mock.patch.object(host, "run", kill_at_interpreter), pytest.raises(Killed):
        run(archive, host)
    host.interpreter_error = "not found"
    assert run(archive, host) == 1


@pytest.mark.parametrize(
    "command_line",
    [
        f"{BASE}/0.1.0-0123456789ab/{INTERPRETER}\0-I\0main.py\0",
        "/usr/libexec/platform-python\0-s\0/usr/bin/salt-run\0state.orchestrate\0",
    ],
)
def test_runner_without_title_blocks_restart(
    host: OldContainer, archive: Path, command_line: str
) -> None:
    host.add_process(7, command_line)
    assert run(archive, host) == 9


@pytest.mark.parametrize(("session", "exit_code"), [(1, 0), (6, 9)])
def test_fork_of_master_blocks_restart_if_it_has_detached(
    host: OldContainer, archive: Path, session: int, exit_code: int
) -> None:
    host.add_process(7, "/usr/bin/salt-master")
    for pid, its_session, start in ((MASTER_PID, 1, 900), (7, session, 1000)):
        host.write(
            f"/proc/{pid}/stat", f"{pid} (salt-master) S 1 1 {its_session} {'0 ' * 15}{start}"
        )
    assert run(archive, host) == exit_code
