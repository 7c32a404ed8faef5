"""Test how Salt's commands on the bootstrap host find the Salt master's container."""

import importlib.util
import json
from pathlib import Path

import mock
import pytest
from metalk8s_lab import bootstrap, settings
from metalk8s_lab.errors import LabError
from metalk8s_lab.lab import Lab

FILES = Path(bootstrap.FILES)


@pytest.fixture
def program():
    spec = importlib.util.spec_from_file_location(
        "salt_master_container", FILES / "salt_master_container.py"
    )
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module


@pytest.fixture
def process(tmp_path):
    def add_process(pid, command, parent, namespace, name="x"):
        directory = tmp_path / str(pid)
        (directory / "ns").mkdir(parents=True)
        (directory / "cmdline").write_bytes(command.encode())
        (directory / "comm").write_text(f"{name}\n")
        (directory / "status").write_text(f"Name:\t{name}\nPid:\t{pid}\nPPid:\t{parent}\n")
        (directory / "ns/pid").symlink_to(f"pid:[{namespace}]")

    add_process("self", "python3", 1, 1)
    add_process(50, "containerd-shim", 1, 1, "containerd-shim")
    return add_process


def test_container_returns_pid_of_the_masters_first_process(program, process, tmp_path):
    process(7, "vi salt-master.yaml", 1, 1)
    process(60, "/pause", 50, 2)
    process(62, "salt-master MWorker", 61, 2)
    assert program.find_master_pid(tmp_path) is None
    process(61, "/opt/salt/bin/python3 /opt/salt/bin/salt-master MainProcess", 50, 2)
    assert program.find_master_pid(tmp_path) == 61


def test_missing_container_is_reported_after_the_timeout(program, capsys):
    with mock.patch.object(program, "START_TIMEOUT_S", 0.1):
        with pytest.raises(program.CommandError, match=r"after 0\.1 s"):
            program.wait_for_pid(lambda: None, 0.1)
        assert program.main(["/usr/local/sbin/salt-master-container", "stop"]) == 125
        assert "pid|wait|restart" in capsys.readouterr().err


@pytest.mark.parametrize("unified", [False, True])
def test_control_groups_are_found_in_both_cgroup_versions(program, tmp_path, unified):
    with mock.patch.object(program, "CGROUPS", tmp_path):
        directories = (
            ["kubepods/a"]
            if unified
            else ["systemd/kubepods/a", "cpu/kubepods/a", "unified/kubepods/a"]
        )
        for directory in directories:
            (tmp_path / directory).mkdir(parents=True)
            (tmp_path / directory / "cgroup.procs").write_text("")
        lines = (
            ["0::/kubepods/a"]
            if unified
            else [
                "9:name=systemd:/kubepods/a",
                "1:cpu:/kubepods/a",
                "2:pids:/kubepods/a",
                "0::/kubepods/a",
            ]
        )
        procs_files = [file for line in lines if (file := program._find_procs_file(line))]
        assert procs_files == [tmp_path / directory / "cgroup.procs" for directory in directories]


def test_restart_writes_a_new_pod_manifest(program, tmp_path):
    manifest = tmp_path / "salt-master.yaml"
    with (
        mock.patch.object(program, "PREPARED_MANIFEST", FILES / "salt-master.yaml"),
        mock.patch.object(program, "MANIFEST", manifest),
    ):
        pids = iter([7, 7, None, 8])
        with (
            mock.patch.object(program, "find_master_pid", return_value=7),
            mock.patch.object(program, "find_ready_master_pid", lambda: next(pids)),
            mock.patch.object(program.time, "sleep", return_value=None),
        ):
            program.restart()
            assert "restarted: 'never'" not in manifest.read_text()
            assert [path.name for path in tmp_path.iterdir()] == ["salt-master.yaml"]
            assert manifest.stat().st_mode & 0o777 == 0o600


def test_program_imports_only_the_standard_library():
    source = (FILES / "salt_master_container.py").read_text()
    assert source.startswith("#!/usr/bin/python3 -IS\n")
    assert "metalk8s_lab" not in source


def load_extension_config(install, version="3006.27"):
    lab_settings = settings.Settings(Path("/s"), Path("/c"), version, None, install)
    return json.loads(bootstrap.render_extension_config(Lab(lab_settings)))


def test_extension_is_served_after_the_tree_of_metalk8s():
    assert load_extension_config("synced") == {
        "file_roots": {
            "metalk8s-134.0.0": ["/etc/salt/metalk8s-expand/salt"],
        },
        "pillar_roots": {
            "base": [
                "/etc/salt/metalk8s-expand/salt/_utils/metalk8s_expand/pillar_guard",
                "/etc/salt/metalk8s-expand/pillar",
            ]
        },
        "peer": {".*": ["metalk8s_expand_ca.sign"]},
    }


@pytest.mark.parametrize(("version", "python"), [("3006.27", "3.11"), ("3008.3", "3.13")])
def test_master_with_wheel_serves_only_what_minions_need(version, python):
    package = f"/opt/salt/lib/python{python}/site-packages/metalk8s_expand"
    assert load_extension_config("wheel", version)["file_roots"]["metalk8s-134.0.0"] == [
        bootstrap.MINIONS_TREE,
        f"{package}/srv/beside",
    ]


def test_unknown_install_mode_is_rejected(monkeypatch):
    monkeypatch.setenv("LAB_INSTALL", "both")
    with pytest.raises(LabError, match="expected synced or wheel"):
        settings.from_environment()
    monkeypatch.delenv("LAB_INSTALL")
    assert settings.from_environment().install == "synced"


def test_unknown_tree_is_rejected(monkeypatch):
    monkeypatch.setenv("LAB_TREE", "129")
    with pytest.raises(LabError, match="expected own or 134"):
        settings.from_environment()
