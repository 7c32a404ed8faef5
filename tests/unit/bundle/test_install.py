"""Test the installer against a fake bootstrap host, including runs that are killed at any point."""

from __future__ import annotations

import hashlib
import json
import os
import shutil
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import mock
import pytest
import yaml

from bundle import build
from installer import cli
from installer.host import CommandResult, Host
from installer.output import decode_printable
from tests import runner_processes
from tests.fakes.salt_container import PLUGINS, VERSION, FakeSaltContainer

pytestmark = pytest.mark.heavy

BASE = "/etc/salt/metalk8s-expand"
CONFIGURATION = "/etc/salt/master.d/zz-metalk8s-expand.conf"
SETTINGS = "/etc/salt/master.d/zz-metalk8s-expand-settings.conf"
PILLAR = "/etc/metalk8s/metalk8s-expand"
DECLARATION = f"{PILLAR}/metalk8s_expand.sls"
LAUNCHER = "/usr/bin/metalk8s-expand"
COMPLETION = "/usr/share/bash-completion/completions/metalk8s-expand"
TOP = 'base:\n  "boot_master":\n    - metalk8s_expand\n'
FILES = {
    "VERSION": "0.1.0\n",
    "command/completion.bash": "complete\n",
    "command/metalk8s-expand": "launcher 1\n",
    "install": "#!/bin/sh\n",
    "pillar/metalk8s_expand.sls": "metalk8s_expand: {}\n",
    "salt/_runners/metalk8s_expand.py": "runner = 1\n",
    "salt/_utils/metalk8s_expand/__init__.py": "library = 1\n",
    "salt/_utils/metalk8s_expand/errors.py": "",
    "salt/metalk8s_expand/expand.sls": "{}\n",
}


class Killed(BaseException):
    """Simulates SIGKILL: none of the installer's handlers catch it."""


class SimulatedHost(Host):
    """Sends commands to the fake container, and advances its clock instead of sleeping."""

    def __init__(self, root: str, container: FakeSaltContainer) -> None:
        super().__init__(root)
        self._container = container
        self._now = 0.0

    def run(self, argv: Sequence[str], timeout_s: int) -> CommandResult:
        return CommandResult(*self._container.run(argv, timeout_s))

    def read_clock(self) -> float:
        return self._now

    def sleep(self, seconds: float) -> None:
        self._now += seconds


def write_archive(directory: Path, files: dict[str, str]) -> Path:
    """Write an extracted archive with these files, and return its directory."""
    content = {name: text.encode() for name, text in files.items()}
    for name, data in build.add_checksums(content).items():
        path = directory / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(data)
    return directory


def digest(text: str) -> str:
    return hashlib.sha256(text.encode()).hexdigest()


@pytest.fixture(autouse=True)
def _environment(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Pretend to be root, and put an empty crictl on PATH, which the installer checks for."""
    (tmp_path / "bin").mkdir()
    (tmp_path / "bin/crictl").touch(mode=0o755)
    monkeypatch.setenv("PATH", str(tmp_path / "bin"))
    with (
        mock.patch.object(os, "geteuid", return_value=0),
        # Durability is not under test, and fsync would take most of the time.
        mock.patch.object(os, "fsync", return_value=None),
    ):
        yield


@pytest.fixture
def host(tmp_path: Path) -> FakeSaltContainer:
    return FakeSaltContainer(tmp_path / "host")


@pytest.fixture
def archive(tmp_path: Path) -> Path:
    return write_archive(tmp_path / "archive", FILES)


@pytest.fixture
def newer(tmp_path: Path) -> Path:
    files = {
        **FILES,
        "VERSION": "0.2.0\n",
        "command/metalk8s-expand": "launcher 2\n",
        "salt/_utils/metalk8s_expand/errors.py": "newer = 1\n",
    }
    return write_archive(tmp_path / "newer", files)


def run(archive: Path, host: FakeSaltContainer, *arguments: str) -> int:
    """Run the installer on the host, and return its exit code."""
    host.calls.clear()
    argv = ["--root", str(host.root), *arguments]
    return cli.main(argv, str(archive), lambda root: SimulatedHost(root, host))


def snapshot(host: FakeSaltContainer) -> dict[str, str]:
    """Return the files that an installation affects, except for installed.json.

    Temporary files of a killed run are also left out: nothing reads them, and the next change to
    the real file removes them.
    """
    files = host.files("/etc/salt", "/etc/metalk8s", "/usr", "/var/cache/salt")
    files.pop(f"{BASE}/installed.json", None)
    return {path: text for path, text in files.items() if not path.endswith(".unfinished")}


def roots(host: FakeSaltContainer, saltenv: str = f"metalk8s-{VERSION}") -> list[str]:
    """Return the directories from which the running master serves a saltenv."""
    directories: list[str] = host.started_with["file_roots"][saltenv]
    return directories


def test_install_adds_tree_after_metalk8s_tree(host: FakeSaltContainer, archive: Path) -> None:
    assert run(archive, host) == 0
    theirs, ours = roots(host)
    assert theirs == f"/srv/scality/metalk8s-{VERSION}/salt"
    assert host.path(f"{ours}/_runners/metalk8s_expand.py").read_text() == "runner = 1\n"
    assert host.files(PLUGINS) == {
        f"{PLUGINS}/runners/metalk8s_expand.py": "runner = 1\n",
        f"{PLUGINS}/runners/theirs.py": VERSION,
        f"{PLUGINS}/utils/metalk8s_expand/__init__.py": "library = 1\n",
        f"{PLUGINS}/utils/metalk8s_expand/errors.py": "",
    }
    sync = f"saltenv=metalk8s-{VERSION}"
    assert host.calls == ["stop", f"sync {sync}", f"minions boot {sync}", "status"]


def test_command_is_installed_upgraded_and_uninstalled(host, archive, newer):
    assert (run(archive, host, "--check"), host.files("/usr")) == (0, {})
    assert run(archive, host) == 0
    assert host.files("/usr") == {LAUNCHER: "launcher 1\n", COMPLETION: "complete\n"}
    assert host.path(COMPLETION).parent.stat().st_mode & 0o777 == 0o755
    assert (run(newer, host), host.path(LAUNCHER).read_text()) == (0, "launcher 2\n")
    assert (run(newer, host, "--uninstall"), host.files("/usr")) == (0, {})


@pytest.mark.parametrize("damage", [Path.unlink, lambda path: path.chmod(0o644)])
def test_command_is_repaired_without_a_restart(host, archive, damage):
    run(archive, host)
    damage(host.path(LAUNCHER))

    assert (run(archive, host), host.calls) == (0, ["status"])
    assert host.path(LAUNCHER).stat().st_mode & 0o777 == 0o755


def test_operators_own_command_is_replaced_only_on_request(host, archive):
    host.write(LAUNCHER, "mine\n")

    assert (run(archive, host), host.files("/usr")) == (5, {LAUNCHER: "mine\n"})
    assert run(archive, host, "--overwrite") == 0
    assert list(host.files(f"{BASE}/saved").values()) == ["mine\n"]


def test_install_assigns_declaration_to_master_alone(
    host: FakeSaltContainer, archive: Path
) -> None:
    run(archive, host)
    guard = f"{roots(host)[1]}/_utils/metalk8s_expand/pillar_guard"
    assert host.started_with["pillar_roots"] == {"base": [guard, PILLAR, f"{BASE}/pillar"]}
    top = host.path(f"{PILLAR}/top.sls").read_text()
    assert top == TOP
    assert host.path(DECLARATION).stat().st_mode & 0o077 == 0


def test_next_step_is_suggested_until_the_declaration_is_edited(host, archive, newer, capsys):
    run(archive, host)
    assert DECLARATION in capsys.readouterr().out.splitlines()[-1]

    host.write(DECLARATION, "metalk8s_expand: {nodes: {w-1: {address: 192.0.2.4}}}\n")

    assert run(newer, host) == 0
    assert DECLARATION not in capsys.readouterr().out


def test_salt_api_restarts_with_each_new_configuration(
    host: FakeSaltContainer, archive: Path, newer: Path
) -> None:
    run(archive, host)
    run(archive, host)
    assert host.api_number == 2
    run(newer, host)
    assert host.api_runner_dirs == [str(Path(roots(host)[1]).parent / "api")]
    run(newer, host, "--uninstall")
    assert host.api_runner_dirs == []


def test_overwrite_keeps_only_the_runner_dirs_of_the_operator(
    host: FakeSaltContainer, archive: Path, newer: Path
) -> None:
    run(archive, host)
    host.write(CONFIGURATION, host.path(CONFIGURATION).read_text() + "  - /etc/salt/mine\n")
    assert run(newer, host, "--overwrite") == 0
    ours = str(Path(roots(host)[1]).parent / "api")
    assert host.started_with["runner_dirs"] == ["/etc/salt/mine", ours]


def test_bytecode_does_not_keep_an_old_tree(
    host: FakeSaltContainer, archive: Path, newer: Path
) -> None:
    run(archive, host)
    old = roots(host)[1]
    host.write(f"{old}/_utils/metalk8s_expand/__pycache__/top.cpython-310.pyc", "")
    assert run(newer, host) == 0
    assert not host.path(old).parent.exists()


def test_second_run_changes_nothing(
    host: FakeSaltContainer, archive: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    run(archive, host)
    before = host.files("/etc", "/var/cache/salt")
    capsys.readouterr()
    assert run(archive, host) == 0
    assert "nothing to do" in capsys.readouterr().out
    assert host.calls == ["status"]
    assert host.files("/etc", "/var/cache/salt") == before


def test_check_changes_nothing(
    host: FakeSaltContainer, archive: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    before = snapshot(host)
    assert run(archive, host, "--check") == 0
    assert snapshot(host) == before
    assert host.calls == []
    out = capsys.readouterr().out
    assert f"would write {CONFIGURATION}" in out
    assert "would restart the Salt master" in out


def test_upgrade_replaces_tree(host: FakeSaltContainer, archive: Path, newer: Path) -> None:
    run(archive, host)
    [_, old] = roots(host)
    host.write(DECLARATION, "metalk8s_expand: {nodes: {w-1: {}}}\n")
    assert run(newer, host) == 0
    [_, new] = roots(host)
    assert not host.path(old).parent.exists()
    assert new.startswith(f"{BASE}/0.2.0-")
    assert "w-1" in host.path(DECLARATION).read_text()
    assert host.path(f"{PLUGINS}/utils/metalk8s_expand/errors.py").read_text() == "newer = 1\n"


def test_same_command_adds_new_saltenv(host: FakeSaltContainer, archive: Path) -> None:
    run(archive, host)
    host.set_archives(VERSION, "134.1.0")
    host.nodes["134.1.0"] = ["w-1"]
    assert run(archive, host) == 0
    assert len(roots(host, "metalk8s-134.1.0")) == 2
    assert "minions w-1 saltenv=metalk8s-134.1.0" in host.calls


def test_saltenv_of_removed_archive_disappears(host: FakeSaltContainer, archive: Path) -> None:
    host.set_archives("134.0.1", VERSION)
    run(archive, host)
    host.set_archives(VERSION)
    assert run(archive, host) == 0
    assert list(host.started_with["file_roots"]) == [f"metalk8s-{VERSION}"]


def test_saltenv_of_older_metalk8s_stays_as_it_is(host: FakeSaltContainer, archive: Path) -> None:
    host.set_archives("129.0.4", VERSION)
    run(archive, host)
    assert roots(host, "metalk8s-129.0.4") == ["/srv/scality/metalk8s-129.0.4/salt"]


def test_plugins_removed_by_metalk8s_sync_are_restored(
    host: FakeSaltContainer, archive: Path
) -> None:
    run(archive, host)
    shutil.rmtree(host.path(f"{PLUGINS}/utils/metalk8s_expand"))
    assert run(archive, host) == 0
    assert host.path(f"{PLUGINS}/utils/metalk8s_expand/errors.py").exists()
    assert "stop" not in host.calls


def test_uninstall_removes_what_was_installed(host: FakeSaltContainer, archive: Path) -> None:
    before = host.files("/etc")
    run(archive, host)
    assert run(archive, host, "--uninstall") == 0
    assert host.files("/etc") == before
    assert not host.path(PILLAR).exists()
    assert not host.path(BASE).exists()
    assert host.files(PLUGINS) == {f"{PLUGINS}/runners/theirs.py": VERSION}
    assert run(archive, host, "--uninstall") == 0
    assert host.calls == []


def test_check_of_uninstall_changes_nothing(
    host: FakeSaltContainer, archive: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    run(archive, host)
    before = snapshot(host)
    capsys.readouterr()
    assert run(archive, host, "--uninstall", "--check") == 0
    assert snapshot(host) == before
    assert host.calls == []
    assert capsys.readouterr().out.count("would remove") == 5


def test_check_of_uninstall_announces_removal_of_modified_configuration(
    host: FakeSaltContainer, archive: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    run(archive, host)
    edited = host.path(CONFIGURATION).read_text() + "timeout: 7\n"
    host.write(CONFIGURATION, edited)
    capsys.readouterr()
    assert run(archive, host, "--uninstall", "--check", "--overwrite") == 0
    [line] = [line for line in capsys.readouterr().out.splitlines() if CONFIGURATION in line]
    assert line == f"would remove {CONFIGURATION}, keeping a copy in {BASE}/saved"
    assert run(archive, host, "--uninstall", "--overwrite") == 0
    assert not host.path(CONFIGURATION).exists()
    assert read_backups(host) == [edited]


def test_uninstall_keeps_and_reports_modified_files(
    host: FakeSaltContainer, archive: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    run(archive, host)
    ours = roots(host)[1]
    kept = {
        DECLARATION: "changed",
        f"{ours}/_runners/metalk8s_expand.py": "changed",
        f"{BASE}/key": "new",
    }
    for path, text in kept.items():
        host.write(path, text)
    capsys.readouterr()
    assert run(archive, host, "--uninstall") == 0
    out = capsys.readouterr().out
    assert host.files(BASE, PILLAR) == {**kept, f"{PILLAR}/top.sls": TOP}
    assert all(f"kept: {path} was modified" in out for path in list(kept)[:2])
    assert f"kept: {BASE} contains files" in out


def test_installer_works_from_installed_tree(host: FakeSaltContainer, archive: Path) -> None:
    run(archive, host)
    installed = host.path(roots(host)[1]).parent
    assert os.access(installed / "install", os.X_OK)
    assert run(installed, host) == 0
    assert host.calls == ["status"]
    assert run(installed, host, "--uninstall") == 0
    assert not installed.exists()


@pytest.mark.parametrize("path", [CONFIGURATION, "runner"])
def test_file_of_operator_is_not_replaced(
    host: FakeSaltContainer, archive: Path, capsys: pytest.CaptureFixture[str], path: str
) -> None:
    run(archive, host)
    path = f"{roots(host)[1]}/_runners/metalk8s_expand.py" if path == "runner" else path
    host.write(path, "file_roots: {}\n")
    before = snapshot(host)
    assert run(archive, host) == 5
    assert path in capsys.readouterr().err
    assert snapshot(host) == before
    assert run(archive, host, "--overwrite") == 0
    assert host.path(path).read_text() != "file_roots: {}\n"
    assert read_backups(host) == ["file_roots: {}\n"]


def read_backups(host: FakeSaltContainer) -> list[str]:
    """Return the content of the backups, oldest first."""
    backups = host.files(f"{BASE}/saved")
    return [backups[path] for path in sorted(backups)]


def test_backups_keep_exact_bytes_without_duplicates(
    host: FakeSaltContainer, archive: Path
) -> None:
    run(archive, host)
    path = host.path(f"{roots(host)[1]}/_runners/metalk8s_expand.py")
    for data in (b"caf\xe9\n", b"second", b"caf\xe9\n"):
        path.write_bytes(data)
        assert run(archive, host, "--overwrite") == 0
    assert [file.read_bytes() for file in sorted(host.path(f"{BASE}/saved").iterdir())] == [
        b"caf\xe9\n",
        b"second",
    ]


# A file written by following the first versions' documentation, with all options described there.
HANDWRITTEN = f"""\
# Zus\u00e4tze
file_roots:
  metalk8s-{VERSION}:
    - /srv/scality/metalk8s-{VERSION}/salt
    - {BASE}/salt
  base: [/srv/own]

# a limited user
metalk8s_expand:
  kubeconfig: /etc/salt/metalk8s-expand.kubeconfig
known_hosts_file: /etc/salt/known_hosts
reactor:
- metalk8s/expand/add:
  - salt://metalk8s/reactor/metalk8s_expand_add.sls
pillar_roots: {{base: [{BASE}/pillar]}}"""


def test_configuration_that_an_operator_wrote_keeps_its_other_settings(
    host: FakeSaltContainer, archive: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    host.write(CONFIGURATION, HANDWRITTEN)
    before = snapshot(host)
    assert run(archive, host) == 5
    assert snapshot(host) == before
    assert run(archive, host, "--check", "--overwrite") == 0
    assert f"would replace {CONFIGURATION}" in capsys.readouterr().out
    assert snapshot(host) == before
    assert run(archive, host, "--overwrite") == 0
    now = host.started_with
    assert now["metalk8s_expand"] == {"kubeconfig": "/etc/salt/metalk8s-expand.kubeconfig"}
    assert now["known_hosts_file"] == "/etc/salt/known_hosts"
    assert list(now["reactor"][0]) == ["metalk8s/expand/add"]
    assert now["file_roots"]["base"] == ["/srv/own"]
    assert f"{BASE}/salt" not in roots(host)
    assert "# a limited user" in host.path(SETTINGS).read_text()
    assert read_backups(host) == [HANDWRITTEN]
    assert run(archive, host) == 0
    assert host.calls == ["status"]


def test_flat_options_of_an_operator_are_kept(host: FakeSaltContainer, archive: Path) -> None:
    options = {"metalk8s_expand:kubeconfig": "/etc/salt/restricted", "metalk8s_expand:context": "c"}
    host.write(CONFIGURATION, yaml.safe_dump(options))

    assert run(archive, host, "--overwrite") == 0

    assert yaml.safe_load(host.path(SETTINGS).read_text()) == options


def test_second_replaced_configuration_adds_to_kept_settings(
    host: FakeSaltContainer, archive: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    host.write(CONFIGURATION, "metalk8s_expand: {context: a}\n")
    run(archive, host, "--overwrite")
    host.write(CONFIGURATION, "timeout: 7\n")
    assert run(archive, host, "--overwrite") == 0
    assert host.started_with["metalk8s_expand"] == {"context": "a"}
    assert host.started_with["timeout"] == 7
    host.write(CONFIGURATION, "metalk8s_expand: {kubeconfig: b}\n")
    before = snapshot(host)
    assert run(archive, host, "--overwrite") == 5
    assert "both set metalk8s_expand" in capsys.readouterr().err
    assert snapshot(host) == before


def test_configuration_that_cannot_be_split_is_rejected(
    host: FakeSaltContainer, archive: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    host.write(CONFIGURATION, "{timeout: 5}\n")
    before = snapshot(host)
    assert run(archive, host, "--overwrite") == 5
    assert "{timeout: 5}" in capsys.readouterr().err
    assert snapshot(host) == before


def test_busy_master_leaves_modified_files_untouched(
    host: FakeSaltContainer, archive: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    host.write(CONFIGURATION, HANDWRITTEN)
    deployment = "state.orchestrate\0metalk8s.orchestrate.deploy_node\0saltenv=x\0pillar={}\0"
    host.add_process(7, f"/usr/bin/salt-run\0{deployment}")
    before = snapshot(host)
    assert run(archive, host, "--overwrite") == 9
    expected = "process 7: state.orchestrate metalk8s.orchestrate.deploy_node\n"
    assert expected in capsys.readouterr().err
    assert snapshot(host) == before
    assert run(archive, host, "--uninstall", "--overwrite") == 0


NODES = "metalk8s_expand: {nodes: {w-1: {}}}\n"


def write_legacy_pillar(host: FakeSaltContainer, **files: str) -> None:
    """Write a pillar at the path that earlier versions used."""
    host.write(f"{BASE}/pillar/top.sls", TOP)
    host.write(f"{BASE}/pillar/metalk8s_expand.sls", NODES)
    for name, text in files.items():
        host.write(f"{BASE}/pillar/{name}", text)


def test_legacy_declaration_is_moved_into_metalk8s_backup(
    host: FakeSaltContainer, archive: Path
) -> None:
    write_legacy_pillar(host, extra="mine")
    assert run(archive, host) == 0
    assert host.files("/etc/metalk8s").keys() == {
        "/etc/metalk8s/bootstrap.yaml",
        f"{PILLAR}/extra",
        f"{PILLAR}/metalk8s_expand.sls",
        f"{PILLAR}/top.sls",
    }
    # A script that still writes to the old path changes the same file.
    host.path(f"{BASE}/pillar/metalk8s_expand.sls").write_text("changed")
    assert host.path(DECLARATION).read_text() == "changed"


def test_name_in_other_encoding_is_kept(
    host: FakeSaltContainer, archive: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    write_legacy_pillar(host)
    name = os.fsdecode(b"caf\xe9.sls")
    host.write(f"{BASE}/pillar/{name}", "mine")
    assert run(archive, host) == 0
    assert host.path(f"{PILLAR}/{name}").read_text() == "mine"
    assert run(archive, host, "--uninstall") == 0
    assert "caf\\udce9.sls was modified" in capsys.readouterr().out


@pytest.mark.parametrize("kind", ["directory", "file", "empty"])
def test_declaration_that_the_backup_could_not_read_stays(
    host: FakeSaltContainer, archive: Path, capsys: pytest.CaptureFixture[str], kind: str
) -> None:
    """Symlinks could break when moved, and MetalK8s's backup fails on an empty directory."""
    if kind == "directory":
        host.write("/srv/git/top.sls", TOP)
        host.write("/srv/git/metalk8s_expand.sls", NODES)
        host.path(BASE).mkdir()
        host.path(f"{BASE}/pillar").symlink_to(host.path("/srv/git"))
    else:
        write_legacy_pillar(host)
        if kind == "empty":
            host.path(f"{BASE}/pillar/nodes").mkdir()
        else:
            host.write(f"{BASE}/mine", NODES)
            host.path(DECLARATION.replace(PILLAR, f"{BASE}/pillar")).unlink()
            host.path(f"{BASE}/pillar/metalk8s_expand.sls").symlink_to("../mine")
    assert run(archive, host) == 0
    assert "MetalK8s's backup does not include the declaration" in capsys.readouterr().out
    assert not host.path(PILLAR).exists()
    assert host.path(f"{BASE}/pillar/metalk8s_expand.sls").read_text() == NODES
    run(archive, host)
    assert host.calls == ["status"]


def test_two_declarations_are_rejected(
    host: FakeSaltContainer, archive: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """Backups of /etc/metalk8s and of /etc/salt were restored."""
    write_legacy_pillar(host)
    host.write(f"{PILLAR}/top.sls", TOP)
    host.write(DECLARATION, "metalk8s_expand: {}\n")
    before = snapshot(host)
    assert run(archive, host) == 5
    assert "two declarations" in capsys.readouterr().err
    assert snapshot(host) == before
    host.write(DECLARATION, NODES)
    assert run(archive, host) == 0
    assert host.path(f"{BASE}/pillar").is_symlink()


def test_restored_declaration_is_assigned_to_new_master(
    host: FakeSaltContainer, archive: Path
) -> None:
    """The bootstrap node was lost, and the backup was restored on another host."""
    host.write(f"{PILLAR}/top.sls", TOP.replace("boot_", "lost_"))
    host.write(DECLARATION, NODES)
    assert run(archive, host) == 0
    assert host.path(f"{PILLAR}/top.sls").read_text() == TOP
    assert host.path(DECLARATION).read_text() == NODES


def test_declaration_that_master_does_not_read_is_an_error(
    host: FakeSaltContainer, archive: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    host.write("/etc/salt/master.d/my.conf", "pillar_roots: {base: [/etc/salt/own]}\n")
    host.write("/etc/salt/own/top.sls", "base: {w-1: [ntp]}\n")
    assert run(archive, host) == 1
    err = capsys.readouterr().err
    assert "/etc/salt/own/top.sls" in err
    assert '  "boot_master":\n    - metalk8s_expand\n' in err
    host.write("/etc/salt/own/top.sls", "base: {w-1: [ntp], boot_master: [metalk8s_expand]}\n")
    assert run(archive, host) == 0


def test_tree_listed_in_another_file_is_rejected(
    host: FakeSaltContainer, archive: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    host.write("/etc/salt/master.d/my.conf", f"file_roots: {{metalk8s-{VERSION}: [{BASE}/salt]}}\n")
    assert run(archive, host) == 5
    assert f"{BASE}/salt in saltenv metalk8s-{VERSION}" in capsys.readouterr().err


def test_configuration_without_effect_is_rejected(host: FakeSaltContainer, archive: Path) -> None:
    loaded = host.configuration()
    before = snapshot(host)
    with mock.patch.object(host, "configuration", return_value=loaded):
        assert run(archive, host) == 5
        assert snapshot(host) == before
        assert host.calls == []


def break_requirement(host: FakeSaltContainer, name: str) -> None:
    if name == "worker":
        host.path("/etc/metalk8s/bootstrap.yaml").unlink()
        host.path("/etc/kubernetes/manifests/salt-master.yaml").unlink()
    elif name == "stopped":
        host.number = 0
    elif name == "old":
        manifest = "metalk8s.scality.com/version: 129.0.4\n"
        host.write("/etc/kubernetes/manifests/salt-master.yaml", manifest)
        host.versions = "  Salt: 3002.9\n  Python: 3.6.8 (default)\n"
    elif name[0] == "3":
        host.versions = host.versions.replace("3006.25", name)
    elif name == "archive":
        host.set_archives("129.0.4")
    elif name == "wheel":
        host.runner_results["metalk8s_expand.trees"] = {"library": "/opt/saltstack"}


@pytest.mark.parametrize(
    ("name", "words"),
    [
        ("worker", ["/etc/metalk8s/bootstrap.yaml", "/etc/kubernetes/manifests/salt-master.yaml"]),
        ("stopped", ["expected one running salt-master container, found 0"]),
        ("old", ["MetalK8s 129.0.4", "metalk8s-expand-0.1.0-salt3002.tar.gz"]),
        ("3006.11", ["Salt 3006.11: at least 3006.12", "CVE-2024-38822"]),
        ("3007.3", ["Salt 3007.3: at least 3007.4", "CVE-2024-38822"]),
        ("archive", ["metalk8s-134 or newer, only metalk8s-129.0.4"]),
        ("wheel", ["pip uninstall metalk8s-expand"]),
    ],
)
def test_unsuitable_host_is_rejected_with_all_reasons(
    host: FakeSaltContainer,
    archive: Path,
    capsys: pytest.CaptureFixture[str],
    name: str,
    words: list[str],
) -> None:
    break_requirement(host, name)
    before = snapshot(host)
    assert run(archive, host) == 3
    err = capsys.readouterr().err
    assert [word for word in words if word not in err] == []
    assert snapshot(host) == before


def test_host_without_crictl_is_rejected(
    host: FakeSaltContainer, archive: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    (tmp_path / "bin/crictl").unlink()
    assert run(archive, host) == 3
    assert "crictl" in capsys.readouterr().err


def test_damaged_archive_is_rejected(
    host: FakeSaltContainer, archive: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    (tmp_path / "archive/salt/_runners/metalk8s_expand.py").write_text("half")
    assert run(archive, host) == 3
    assert "damaged: salt/_runners/metalk8s_expand.py" in capsys.readouterr().err


def test_record_that_is_damaged_is_rejected(host: FakeSaltContainer, archive: Path) -> None:
    run(archive, host)
    host.write(f"{BASE}/installed.json", "{")
    assert run(archive, host) == 5
    assert run(archive, host, "--uninstall") == 5


def test_lost_record_is_written_again(host: FakeSaltContainer, archive: Path) -> None:
    run(archive, host)
    host.path(f"{BASE}/installed.json").unlink()
    assert run(archive, host) == 0
    assert "stop" not in host.calls
    run(archive, host, "--uninstall")
    assert host.files(BASE, PILLAR) == {}


SCHEDULED = (
    f"{runner_processes.MASTER} Schedule(name=metalk8s_expand_work, jid=20261219000000000003)"
)


@pytest.mark.parametrize(
    ("line", "function"),
    [*runner_processes.RUNNERS.items(), (SCHEDULED, "metalk8s_expand_work")],
)
def test_restart_that_would_kill_runner_is_rejected(
    host: FakeSaltContainer,
    archive: Path,
    newer: Path,
    capsys: pytest.CaptureFixture[str],
    line: str,
    function: str,
) -> None:
    run(archive, host)
    host.add_process(7, line)
    before = snapshot(host)
    assert run(newer, host) == 9
    assert f"process 7: {function}" in capsys.readouterr().err
    assert snapshot(host) == before
    assert run(newer, host, "--uninstall") == 9
    assert snapshot(host) == before


def test_restart_during_job_of_minion_is_rejected(
    host: FakeSaltContainer, archive: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    host.runner_results["jobs.active"] = {"2026": {"Function": "state.highstate"}}
    before = snapshot(host)
    assert run(archive, host) == 9
    assert "job 2026: state.highstate" in capsys.readouterr().err
    assert snapshot(host) == before


def test_other_processes_do_not_block_restart(host: FakeSaltContainer, archive: Path) -> None:
    others = ("/usr/bin/salt-run\0event.send\0test\0", *runner_processes.OTHERS)
    for pid, line in enumerate(others, 7):
        host.add_process(pid, line)
    assert run(archive, host) == 0


def test_salt_in_another_container_does_not_block_restart(
    host: FakeSaltContainer, archive: Path
) -> None:
    host.add_process(7, "/usr/bin/salt-run\0state.orchestrate\0theirs\0", namespace="another")
    host.add_process(8, "/usr/bin/crictl\0exec\0c1\0salt-run\0state.event\0", namespace="host")
    assert run(archive, host) == 0


def test_master_that_does_not_restart_times_out(
    host: FakeSaltContainer, archive: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    host.can_start = False
    assert run(archive, host, "--timeout", "1") == 7
    assert "did not respond within 1 s" in capsys.readouterr().err
    host.can_start = True
    host.restart()
    assert run(archive, host) == 0
    # This container started after the file was written, so it needs no restart.
    assert "stop" not in host.calls


def test_installer_waits_for_the_new_containers_to_be_ready(host, archive):
    host.pod_states = ["stale", "unready", "unready"]

    assert (run(archive, host), host.pod_states) == (0, [])


def test_pod_that_stays_unready_times_out_in_every_run(host, archive):
    host.pod_states = ["unready"] * 1000
    assert [run(archive, host, "--timeout", "10") for _ in range(2)] == [7, 7]

    host.pod_states = []
    assert run(archive, host) == 0


def test_unresponsive_minion_is_reported(
    host: FakeSaltContainer, archive: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    host.nodes[VERSION] = ["boot", "w-1"]
    host.unresponsive_minions = {"w-1"}
    assert run(archive, host) == 0
    assert (
        f"salt --list w-1 saltutil.sync_all saltenv=metalk8s-{VERSION}" in capsys.readouterr().out
    )


def test_minion_that_connects_later_is_synced(
    host: FakeSaltContainer, archive: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """Restarting the master disconnects its minions."""
    host.nodes[VERSION] = ["boot", "w-1"]
    host.jobs_until_reconnect = {"w-1": 2}
    assert run(archive, host) == 0
    assert "could not sync" not in capsys.readouterr().out
    jobs = [call for call in host.calls if call.startswith("minions ")]
    assert [call.split()[1] for call in jobs] == ["boot,w-1", "w-1", "w-1"]


def test_failing_status_is_an_error(host: FakeSaltContainer, archive: Path) -> None:
    run_command = host.run

    def fail_status(argv: Sequence[str], timeout_s: int) -> tuple[int, str, str]:
        if argv[-1] == "metalk8s_expand.status":
            return 4, "", "the API server is unreachable"
        return run_command(argv, timeout_s)

    with mock.patch.object(host, "run", fail_status):
        assert run(archive, host) == 1


def test_concurrent_installer_is_rejected(host: FakeSaltContainer, archive: Path) -> None:
    with cli.hold_lock(Host(str(host.root))):
        assert run(archive, host) == 9


def test_unprivileged_user_is_rejected(
    host: FakeSaltContainer, archive: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    with mock.patch.object(os, "geteuid", return_value=1000):
        assert run(archive, host) == 3
    assert "sudo" in capsys.readouterr().err


def test_control_characters_in_command_output_are_escaped() -> None:
    assert decode_printable(b"a\x1b[2Jb\xff\n") == "a\\x1b[2Jb\\xff\n"


def test_configuration_text_is_stable(host: FakeSaltContainer, archive: Path) -> None:
    """Any change to this text restarts the master."""
    run(archive, host)
    tree = Path(roots(host)[1]).parent
    expected = f"""\
# metalk8s-expand's ./install writes this file. Run it again after an archive of MetalK8s
# was added. Salt adds these directories to those of the other files.
file_roots:
  "metalk8s-{VERSION}":
    - "{tree}/salt"
pillar_roots:
  "base":
    - "{tree}/salt/_utils/metalk8s_expand/pillar_guard"
    - "{PILLAR}"
    - "{BASE}/pillar"
runner_dirs:
  - "{tree}/api"
"""
    assert host.path(CONFIGURATION).read_text() == expected


class Kill:
    """Kill the installer at its nth side effect: a file operation or a command."""

    def __init__(self, patches: ExitStack, host: FakeSaltContainer) -> None:
        self.remaining = 10**6
        self.host = host
        for name in ("rename", "unlink", "rmdir", "mkdir", "chmod", "symlink"):
            patches.enter_context(mock.patch.object(os, name, self._counted(getattr(os, name))))

    def at(self, number: int) -> None:
        self.remaining = number
        self.host.on_command = self.count

    def off(self) -> None:
        self.remaining = 10**6

    def count(self) -> None:
        self.remaining -= 1
        if self.remaining == 0:
            raise Killed

    def _counted(self, function: Callable[..., Any]) -> Callable[..., Any]:
        def counted(*args: Any, **kwargs: Any) -> Any:
            # Skip the preview directory: kills between Salt calls already cover it.
            path = str(args[0])
            if path.startswith(str(self.host.path("/etc"))) and "preview" not in path:
                self.count()
            return function(*args, **kwargs)

        return counted


@pytest.fixture
def kill(patches: ExitStack, host: FakeSaltContainer) -> Iterator[Kill]:
    yield Kill(patches, host)


def _assert_master_could_start(host: FakeSaltContainer) -> None:
    """Check that a master that started now would have MetalK8s's tree, and complete trees only."""
    for name, directories in host.configuration()["file_roots"].items():
        assert directories[0] == f"/srv/scality/{name}/salt"
        for directory in directories[1:]:
            assert host.path(f"{directory}/_runners/metalk8s_expand.py").exists()
            assert host.path(f"{directory}/../SHA256SUMS").exists()
    # MetalK8s's backup fails on an empty directory, and does not see hidden names.
    for directory, _, names in os.walk(host.path("/etc/metalk8s")):
        assert names or "/." in directory, directory


def _downgrade_to_first_release(host: FakeSaltContainer) -> None:
    """Move an installation's pillar to where the first release kept it."""
    host.path(f"{BASE}/pillar").unlink()
    host.path(PILLAR).rename(host.path(f"{BASE}/pillar"))
    host.path(f"{BASE}/pillar/metalk8s_expand.sls").write_text(NODES)
    before = host.path(CONFIGURATION).read_text()
    after = before.replace(f'    - "{PILLAR}"\n', "")
    host.path(CONFIGURATION).write_text(after)
    record = host.path(f"{BASE}/installed.json")
    record.write_text(record.read_text().replace(digest(before), digest(after)))
    host.restart()


@pytest.mark.parametrize(
    "kind",
    [
        "upgrade",
        *(
            pytest.param(kind, marks=pytest.mark.full)
            for kind in ("install", "first", "saltenv", "uninstall")
        ),
    ],
)
@pytest.mark.slow
@pytest.mark.no_cover
def test_run_killed_at_any_point_is_completed_by_next(
    tmp_path: Path, host: FakeSaltContainer, archive: Path, newer: Path, kill: Kill, kind: str
) -> None:
    arguments = ["--uninstall"] if kind == "uninstall" else []
    if kind != "install":
        run(archive, host)
    if kind == "saltenv":
        host.set_archives(VERSION, "134.1.0")
    if kind == "first":
        _downgrade_to_first_release(host)
    target_archive = newer if kind in ("upgrade", "first") else archive
    start = tmp_path / "start"
    shutil.copytree(host.root, start, symlinks=True)
    loaded = host.started_with
    number = host.number
    assert run(target_archive, host, *arguments) == 0
    expected = snapshot(host)
    expected_roots = host.started_with["file_roots"]
    points = 0
    repeated: list[Any] = []
    while True:
        shutil.rmtree(host.root)
        shutil.copytree(start, host.root, symlinks=True)
        host.started_with = loaded
        host.number = number
        host.api_runner_dirs = loaded.get("runner_dirs", [])
        points += 1
        kill.at(points)
        try:
            run(target_archive, host, *arguments)
        except Killed:
            kill.off()
        else:
            break
        _assert_master_could_start(host)
        assert host.is_declared() or kind in ("install", "uninstall"), points
        assert run(target_archive, host, *arguments) == 0, points
        assert snapshot(host) == expected, points
        assert host.started_with["file_roots"] == expected_roots, points
        assert host.api_runner_dirs == host.started_with.get("runner_dirs", []), points
        # The result depends only on the host's state, so repeat once for each distinct state.
        final = host.files("/"), host.started_with, bool(host.number)
        if final not in repeated:
            repeated.append(final)
            run(target_archive, host, *arguments)
            assert set(host.calls) <= {"status"}, points
    assert points > 25


@pytest.mark.parametrize("command", range(1, 13))
def test_command_is_retried_if_container_exits(
    host: FakeSaltContainer, archive: Path, newer: Path, command: int
) -> None:
    """A killed installer may have asked the container to stop, which takes up to 30 s."""
    run(archive, host)
    host.exit_during_command = command
    assert run(newer, host) == 0
    assert host.exit_during_command < 0
    [_, new] = roots(host)
    assert new.startswith(f"{BASE}/0.2.0-")


def test_record_names_every_file_with_its_digest(host: FakeSaltContainer, archive: Path) -> None:
    run(archive, host)
    record = json.loads(host.path(f"{BASE}/installed.json").read_text())
    for path, text in host.files(BASE).items():
        if not path.endswith("installed.json"):
            assert record["files"][path] == [digest(text)], path
    assert (record["restart"], record["minions"]) == ("", False)


class TestReactor:
    OWN_FILE = "/etc/salt/master.d/own.conf"

    @staticmethod
    def build_options(version=VERSION, job="metalk8s_expand_work"):
        url = f"salt://metalk8s/reactor/metalk8s_expand_add.sls?saltenv=metalk8s-{version}"
        return {
            "reactor": [{"metalk8s/expand/add": [url]}],
            "schedule": {job: {"function": "metalk8s_expand.work", "seconds": 60, "maxrunning": 1}},
        }

    @staticmethod
    def get_options(host):
        loaded = host.started_with
        return {key: loaded[key] for key in ("reactor", "schedule") if key in loaded}

    def test_setting_stays_until_it_is_changed(self, host, archive, newer):
        assert (run(archive, host), self.get_options(host)) == (0, {})
        assert (run(archive, host, "--reactor", "--check"), host.calls) == (0, [])
        assert (run(archive, host, "--reactor"), self.get_options(host)) == (
            0,
            self.build_options(),
        )
        assert (run(archive, host), host.calls) == (0, ["status"])

        host.set_archives(VERSION, "134.1.0")
        assert (run(newer, host), self.get_options(host)) == (0, self.build_options("134.1.0"))

        assert (run(newer, host, "--no-reactor"), self.get_options(host)) == (0, {})
        assert (run(newer, host), host.calls) == (0, ["status"])

    def test_other_reactors_and_jobs_stay(self, host, archive):
        host.write(self.OWN_FILE, "reactor: [{'*': [log.sls]}]\nschedule: {backup: {days: 1}}")

        assert run(archive, host, "--reactor") == 0

        assert [len(value) for value in self.get_options(host).values()] == [2, 2]

    @pytest.mark.parametrize("path", [OWN_FILE, CONFIGURATION])
    @pytest.mark.parametrize("arguments", [[], ["--reactor"], ["--no-reactor"]])
    def test_handwritten_setup_stays_as_it_is(self, host, archive, path, arguments):
        own = self.build_options(job="mine")
        host.write(path, yaml.safe_dump(own))

        assert (run(archive, host, "--overwrite", *arguments), self.get_options(host)) == (0, own)
        assert (run(archive, host), host.calls) == (0, ["status"])

    @pytest.mark.parametrize("option", ["--reactor", "--no-reactor"])
    def test_own_reaction_is_reported_and_not_bypassed(self, host, archive, capsys, option):
        own = [{"metalk8s/expand/*": ["/etc/salt/only_trusted_minions.sls"]}]
        host.write(self.OWN_FILE, yaml.safe_dump({"reactor": own}))

        assert (run(archive, host, option), self.get_options(host)["reactor"]) == (0, own)
        assert "note:" in capsys.readouterr().out

    def test_installer_takes_over_once_the_handwritten_setup_is_deleted(self, host, archive):
        host.write(self.OWN_FILE, yaml.safe_dump(self.build_options(job="mine")))
        run(archive, host, "--reactor")
        host.path(self.OWN_FILE).unlink()

        assert (run(archive, host), self.get_options(host)) == (0, self.build_options())

    def test_overwrite_moves_only_the_edited_option(self, host, archive):
        run(archive, host, "--reactor")
        host.write(CONFIGURATION, host.path(CONFIGURATION).read_text().replace(": 60", ": 600"))

        assert run(archive, host, "--overwrite") == 0

        expected = self.build_options()
        expected["schedule"]["metalk8s_expand_work"]["seconds"] = 600
        assert self.get_options(host) == expected
        assert list(yaml.safe_load(host.path(SETTINGS).read_text())) == ["schedule"]

    @pytest.mark.parametrize("text", ["schedule: {backup: {days: 1}}", "reactor: /etc/salt/map"])
    def test_option_that_salt_would_drop_is_a_conflict(self, host, archive, text):
        host.write("/etc/salt/master", text)
        before = snapshot(host)

        assert (run(archive, host, "--reactor"), snapshot(host)) == (5, before)


class TestRestore:
    """MetalK8s's restore brings back /etc/metalk8s, and nothing else of an installation."""

    PLAN = "metalk8s-expand plan"

    @pytest.fixture
    def restored(self, host):
        """Every release since the move of the declaration leaves these files in the backup."""
        host.write(f"{PILLAR}/top.sls", TOP)
        host.write(DECLARATION, NODES)
        return host

    @pytest.mark.parametrize("master", ["boot_", "lost_"])
    def test_output_ends_with_plan_until_installation_succeeds(
        self, restored, archive, capsys, master
    ):
        restored.write(f"{PILLAR}/top.sls", TOP.replace("boot_", master))
        before = snapshot(restored)

        assert (run(archive, restored, "--check"), snapshot(restored)) == (0, before)
        assert capsys.readouterr().out.rstrip().endswith(self.PLAN)
        assert run(archive, restored) == 0
        assert capsys.readouterr().out.rstrip().endswith(self.PLAN)
        assert run(archive, restored) == 0
        assert self.PLAN not in capsys.readouterr().out

    def test_reactor_needs_a_second_run(self, restored, archive):
        before = snapshot(restored)

        assert (run(archive, restored, "--reactor"), snapshot(restored)) == (5, before)
        assert run(archive, restored) == 0
        assert "reactor" not in restored.started_with
        assert run(archive, restored, "--reactor") == 0
        assert "reactor" in restored.started_with

    @pytest.mark.parametrize("step", ["restart.restart_master", "report_status"])
    def test_interrupted_installation_keeps_the_warning(self, restored, archive, capsys, step):
        with mock.patch(f"installer.install.{step}", side_effect=Killed), pytest.raises(Killed):
            run(archive, restored)

        assert run(archive, restored, "--reactor") == 5
        assert run(archive, restored) == 0
        assert capsys.readouterr().out.rstrip().endswith(self.PLAN)

    def test_uninstall_removes_the_marker(self, restored, archive):
        with mock.patch("installer.install.report_status", return_value=1):
            assert run(archive, restored) == 1

        assert run(archive, restored, "--uninstall") == 0
        assert os.listdir(restored.path(BASE)) == ["pillar"]

    @pytest.mark.parametrize("history", ["declared", "legacy", "uninstalled", "record lost"])
    def test_other_histories_are_no_restore(self, host, archive, capsys, history):
        if history == "legacy":
            write_legacy_pillar(host)
        else:
            host.write(DECLARATION, NODES)
        if history == "uninstalled":
            assert run(archive, host) == run(archive, host, "--uninstall") == 0
        if history == "record lost":
            assert run(archive, host) == 0
            host.path(f"{BASE}/installed.json").unlink()

        assert run(archive, host) == 0
        assert self.PLAN not in capsys.readouterr().out
