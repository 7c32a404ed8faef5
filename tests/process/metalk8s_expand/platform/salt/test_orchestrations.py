"""Tests of the results of orchestrations, and of the files that those with salt-ssh need."""

from __future__ import annotations

import errno
import json
import os
import subprocess
import sys
from pathlib import Path
from typing import Any

import mock
import pytest

from metalk8s_expand.platform.errors import SettingsError
from metalk8s_expand.platform.salt.capacity import ensure_space
from metalk8s_expand.platform.salt.salt_ssh import ensure_roster_file

ROOT = Path(__file__).resolve().parents[5]
# Salt forks to start a job, so the job starts from a process of its own.
START = """
import json, sys, time
import salt.config
from metalk8s_expand.platform.salt.orchestrations import Orchestrations
opts = salt.config.master_config(sys.argv[1])
jobs = Orchestrations(opts, declared=int(sys.argv[2]))
job = jobs.generate_job_id()
jobs.start(job, "site", "base", {"orchestrate": {"node_name": sys.argv[3]}})
end = time.monotonic() + 300
while (answer := jobs.result(job)) is None and time.monotonic() < end:
    time.sleep(0.2)
print(json.dumps(answer))
"""


@pytest.mark.parametrize("options", [{"job_cache": False}, {"ext_job_cache": "smtp"}])
@pytest.mark.slow
def test_result_arrives_whatever_the_master_caches(tmp_path: Path, options: dict[str, Any]) -> None:
    (tmp_path / "site.sls").write_text("Seen:\n  test.succeed_without_changes: []\n")
    assert [state["result"] for state in _orchestrate(tmp_path, options)] == [True]


@pytest.mark.slow
def test_first_orchestration_of_a_master_creates_no_directory_that_others_need(
    tmp_path: Path,
) -> None:
    """Salt fails with FileExistsError if two jobs create such a directory at once."""
    (tmp_path / "site.sls").write_text(
        "{{ salt['file.readdir'](opts.cachedir) | join(' ') | json }}:\n"
        "  test.succeed_without_changes: []\n"
    )
    [state] = _orchestrate(tmp_path, {})
    assert {"accumulator", "proc", "context"} <= set(state["name"].split())


@pytest.mark.parametrize(("declared", "seen"), [(99, 120), (120, 1)])
@pytest.mark.slow
def test_orchestration_of_fleet_sees_its_own_declaration(
    tmp_path: Path, declared: int, seen: int
) -> None:
    """The rest of the pillar stays, also that of a file that a declaration is in."""
    nodes = {f"node-{number}": {"address": f"192.0.2.{number}"} for number in range(120)}
    few = {"node-7": {"labels": {"rack": "r1"}}, "node-8": {"labels": {"rack": "r2"}}}
    pillar = tmp_path / "pillar"
    (pillar / "racks").mkdir(parents=True)
    files = {
        "top": {"base": {"lab_master": ["nodes", "racks.one", "mixed"]}},
        "nodes": {"metalk8s_expand": {"defaults": {"version": "2.0"}, "nodes": nodes}},
        "racks/one": {"metalk8s_expand": {"nodes": few}},
        "mixed": {"metalk8s_expand": {"probe_image": "own"}, "other": "kept"},
    }
    for name, content in files.items():
        (pillar / f"{name}.sls").write_text(json.dumps(content))
    (tmp_path / "site.sls").write_text(
        """{{ [pillar.other, pillar.metalk8s_expand.defaults.version, pillar.metalk8s_expand.probe_image,
        pillar.metalk8s_expand.nodes | length, pillar.metalk8s_expand.nodes["node-7"] | json] | join(" ") | json }}:
  test.succeed_without_changes: []
"""
    )
    options = {"pillar_roots": {"base": [str(pillar)]}}
    [state] = _orchestrate(tmp_path, options, declared)
    assert state["name"] == (
        f'kept 2.0 own {seen} {{"address": "192.0.2.7", "labels": {{"rack": "r1"}}}}'
    )


@pytest.mark.parametrize(
    ("more", "seen"), [({}, "node-7"), ({"other": "kept"}, "node-1 node-7 kept")]
)
@pytest.mark.slow
def test_orchestration_of_fleet_sees_what_a_declaration_includes(
    tmp_path: Path, more: dict[str, Any], seen: str
) -> None:
    pillar = tmp_path / "pillar"
    pillar.mkdir()
    one, seven = ({"nodes": {name: {"address": "192.0.2.1"}}} for name in ("node-1", "node-7"))
    files = {
        "top": {"base": {"lab_master": ["nodes"]}},
        "nodes": {"include": ["racks"], "metalk8s_expand": one},
        "racks": {"metalk8s_expand": seven, **more},
    }
    for name, content in files.items():
        (pillar / f"{name}.sls").write_text(json.dumps(content))
    (tmp_path / "site.sls").write_text(
        """Sees {{ (pillar.metalk8s_expand.nodes | sort + [pillar.get("other", "")]) | join(" ") | trim }}:
  test.succeed_without_changes: []
"""
    )
    [state] = _orchestrate(tmp_path, {"pillar_roots": {"base": [str(pillar)]}}, 100)
    assert state["name"] == f"Sees {seen}"


@pytest.mark.slow
def test_cached_pillar_has_the_node_of_each_orchestration(tmp_path: Path) -> None:
    pillar = tmp_path / "pillar"
    pillar.mkdir()
    nodes = {"node-7": {"address": "192.0.2.7"}, "node-8": {"address": "192.0.2.8"}}
    (pillar / "top.sls").write_text(json.dumps({"base": {"lab_master": ["nodes"]}}))
    (pillar / "nodes.sls").write_text(json.dumps({"metalk8s_expand": {"nodes": nodes}}))
    (tmp_path / "site.sls").write_text(
        """Declared {{ pillar.orchestrate.node_name in pillar.metalk8s_expand.nodes }}:
  test.succeed_without_changes: []
"""
    )
    options = {"pillar_roots": {"base": [str(pillar)]}, "pillar_cache": True}
    seen = [_orchestrate(tmp_path, options, 100, node)[0]["name"] for node in nodes]
    assert seen == ["Declared True"] * 2


def _orchestrate(
    tmp_path: Path,
    options: dict[str, Any],
    declared: int = 0,
    node: str = "node-7",
    script: str = START,
) -> list[dict[str, Any]]:
    """Return the states of an orchestration of ``site.sls``."""
    (tmp_path / "var/cache/salt/master").mkdir(parents=True, exist_ok=True)
    config = {
        "id": "lab_master", "root_dir": str(tmp_path), "file_roots": {"base": [str(tmp_path)]},
        "log_level": "quiet", "log_level_logfile": "quiet", **options,
    }  # fmt: skip
    (tmp_path / "master").write_text(json.dumps(config))
    done = subprocess.run(
        [sys.executable, "-c", script, str(tmp_path / "master"), str(declared), node],
        capture_output=True,
        text=True,
        timeout=400,
        check=False,
        env={**os.environ, "PYTHONPATH": str(ROOT / "salt" / "_utils")},
    )
    assert done.returncode == 0, done.stderr
    [states] = json.loads(done.stdout.splitlines()[-1])["data"].values()
    return list(states.values())


def test_unwritable_job_cache_is_reported(tmp_path: Path) -> None:
    opts = {"master_job_cache": "local_cache", "cachedir": str(tmp_path)}
    ensure_space(opts)
    assert list((tmp_path / "jobs").iterdir()) == []
    (tmp_path / "jobs").rmdir()
    (tmp_path / "jobs").symlink_to("/dev/full")
    with pytest.raises(SettingsError, match=f"results of jobs in {tmp_path}/jobs") as error:
        ensure_space(opts)
    assert "can write to" in str(error.value.hint)


def test_full_job_cache_is_reported(tmp_path: Path) -> None:
    opts = {"master_job_cache": "local_cache", "cachedir": str(tmp_path)}
    disk_full = OSError(errno.ENOSPC, "No space left on device")
    with (
        mock.patch("tempfile.TemporaryFile", side_effect=disk_full),
        pytest.raises(SettingsError) as error,
    ):
        ensure_space(opts)
    assert str(error.value.hint).endswith(f"&& df -i {tmp_path}/jobs")


def test_missing_roster_file_is_created_empty(tmp_path: Path) -> None:
    for _ in range(2):
        ensure_roster_file({"config_dir": str(tmp_path), "roster_file": None})
        assert (tmp_path / "roster").read_text() == "{}\n"


@pytest.mark.parametrize("name", ["roster", "own"])
def test_roster_file_of_operator_stays(tmp_path: Path, name: str) -> None:
    (tmp_path / name).write_text("host: 192.0.2.1\n")
    ensure_roster_file({"config_dir": str(tmp_path), "roster_file": str(tmp_path / name)})
    assert [path.name for path in tmp_path.iterdir()] == [name]
    assert (tmp_path / name).read_text() == "host: 192.0.2.1\n"


def test_directory_that_is_not_writable_is_reported(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    ensure_roster_file({"config_dir": str(tmp_path / "absent")})
    assert "salt-ssh may need it: No such file or directory" in caplog.text


UNSEEN = """
import json, sys, time
import salt.config
from metalk8s_expand.platform.salt import orchestrations
orchestrations.running_jobs.list_runners = lambda opts: []
orchestrations.PROCESS_SCAN_INTERVAL_S = orchestrations.DEAD_JOB_GRACE_S = 0.1
jobs = orchestrations.Orchestrations(salt.config.master_config(sys.argv[1]))
job = jobs.generate_job_id()
jobs.start(job, "site", "base", {})
end = time.monotonic() + 300
while not (dead := jobs.is_dead(job)) and jobs.result(job) is None and time.monotonic() < end:
    time.sleep(0.1)
print(json.dumps({"data": {"master": {"state": {"dead": dead}}}}))
"""


@pytest.mark.parametrize(("command", "dead"), [("kill -9 $PPID", True), ("sleep 1", False)])
@pytest.mark.slow
def test_unseen_job_is_dead_only_if_killed(tmp_path: Path, command: str, dead: bool) -> None:
    state = {"cmd.run": [{"name": command}, {"shell": "/bin/sh"}]}
    (tmp_path / "site.sls").write_text(json.dumps({"Work": state}))
    assert _orchestrate(tmp_path, {}, script=UNSEEN) == [{"dead": dead}]
