"""Real Salt runs an orchestration in which some states have been turned into no-ops."""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path

import pytest

from metalk8s_expand.platform.salt import no_op_states, orchestration_result, presence
from tests import extension, old_salt
from tests.functional.test_metalk8s_tree import PREPARED, run

SLS = """
first:
  test.succeed_with_changes
kill:
  salt.function: [name: ps.pkill, tgt: nobody, kwarg: {pattern: nothing}, require: [first]]
restart:
  module.run: [file.touch: [MARKER], watch: [first], listen: [test: first], onlyif: "true"]
last:
  file.touch: [name: MARKER, require: [salt: kill, module: restart]]
on failure:
  test.fail_without_changes: [onfail: [salt: kill]]
"""
# A runner call returns its arguments, instead of asking a master.
SALTUTIL = """
def is_running(function):
    return []

def runner(name, **keywords):
    return keywords
"""
PROGRAM = """
import time
from metalk8s_expand.platform.salt import orchestration_result, orchestrations
jobs = orchestrations.Orchestrations(opts)
pillar = {"orchestrate": {"metalk8s_expand_overrides": {"last": {"name": "DONE"}}}}
job = jobs.generate_job_id()
jobs.start(job, "deploy", "metalk8s-1", pillar, ["kill", "restart", "no longer rendered"])
deadline = time.monotonic() + 240
while jobs.result(job) is None and time.monotonic() < deadline:
    time.sleep(0.3)
print(json.dumps(list(map(str, orchestration_result.find_problems(jobs.result(job))))))
"""


def test_no_ops_do_nothing_and_satisfy_their_dependents(tmp_path):
    tree, marker, done = tmp_path / "tree", tmp_path / "restarted", tmp_path / "done"
    tree.mkdir()
    (tree / "deploy.sls").write_text(SLS.replace("MARKER", str(marker)))
    roots = {"metalk8s-1": [str(tree)]}

    assert (
        run(
            PREPARED + PROGRAM.replace("DONE", str(done)),
            tmp_path,
            extension.LIBRARY,
            file_roots=roots,
        )
        == []
    )

    assert done.exists()
    assert not marker.exists()


@pytest.fixture(params=["current", "3002"])
def apply(request, tmp_path):
    """Return a function that applies an SLS with no-ops, and returns the names and results."""
    programs = old_salt.find_programs() if request.param == "3002" else Path(sys.executable).parent
    for name in ("tree", "states", "modules"):
        (tmp_path / name).mkdir()
    (tmp_path / f"tree/{no_op_states.SLS}.sls").write_text(no_op_states.SOURCE)
    (tmp_path / f"tree/{presence.SLS}.sls").write_text(presence.SOURCE)
    (tmp_path / "modules/saltutil.py").write_text(SALTUTIL)
    (tmp_path / "states/unrelated.py").write_text(f"open('{tmp_path}/loaded', 'w').close()")
    options = {
        "id": "boot",
        "root_dir": str(tmp_path),
        "file_roots": {"base": [str(tmp_path / "tree")]},
        "states_dirs": [str(tmp_path / "states")],
        "module_dirs": [str(tmp_path / "modules")],
        "enable_fqdns_grains": False,
    }
    (tmp_path / "minion").write_text(json.dumps(options))

    def apply(sls, no_ops):
        (tmp_path / "tree/deploy.sls").write_text(sls)
        salt_call = [programs / "salt-call", "--local", "--out=json", f"--config-dir={tmp_path}"]
        pillar = json.dumps({no_op_states.PILLAR_KEY: no_ops, "orchestrate": {"node_name": "w-1"}})
        mods = f"{presence.SLS},deploy,{no_op_states.SLS}"
        command = [*salt_call, "state.sls", mods, f"pillar={pillar}"]
        result = subprocess.run(command, capture_output=True, text=True, timeout=240, check=False)
        assert result.stdout, result.stderr
        states = orchestration_result.parse_states(json.loads(result.stdout))
        return [(state.name, state.ok) for state in states]

    return apply


def test_no_ops_keep_their_order_and_load_no_other_state_modules(apply, tmp_path):
    sls = """
highstate: test.succeed_with_changes
uncordon: {test.fail_with_changes: [require: [highstate]]}
mark: {test.nop: [require: [uncordon]]}
on changes: {test.fail_without_changes: [onchanges: [uncordon]]}
on failure: {test.fail_without_changes: [onfail: [mark], require: [uncordon]]}
last: test.nop
"""

    results = apply(sls, ["uncordon"])

    names = ["highstate", "uncordon", "mark", "on changes", "on failure", "last"]
    assert results == [(name, True) for name in names]
    assert not (tmp_path / "loaded").exists()


def test_no_ops_ignore_their_triggers_and_pass_on_failures(apply):
    sls = """
changed: test.succeed_with_changes
failed: test.fail_without_changes
onchanges: {test.fail_with_changes: [onchanges: [changed]]}
onfail: {test.fail_with_changes: [onfail: [failed]]}
watch: {test.fail_with_changes: [watch: [changed]]}
require: {test.nop: [require: [failed]]}
dependent: {test.nop: [require: [require]]}
"""

    results = apply(sls, ["onchanges", "onfail", "watch", "require"])

    assert [name for name, ok in results if not ok] == ["failed", "require", "dependent"]


@pytest.mark.parametrize(
    "requisite",
    ["prereq: [test: kill]", "require_any: [kill, failed]", "watch_any: [kill, failed]"],
)
def test_no_ops_satisfy_uncommon_requisites(apply, requisite):
    sls = f"""
failed: test.fail_without_changes
restart: test.fail_with_changes
dependent: {{test.nop: [{requisite}]}}
kill: test.fail_with_changes
"""

    results = apply(sls, ["restart", "kill"])

    assert dict(results) == {"failed": False, "restart": True, "dependent": True, "kill": True}


@pytest.mark.parametrize("runner", ["salt.saltutil.runner", "salt['saltutil.runner']"])
def test_template_asks_only_the_node_whether_its_minion_is_up(apply, runner):
    sls = """
all {{ RUNNER("manage.up").get("tgt") | join }}: test.nop
some {{ RUNNER("manage.up", tgt="cp-*").get("tgt") }}: test.nop
other {{ RUNNER("manage.down").get("tgt") }}: test.nop
"""

    results = apply(sls.replace("RUNNER", runner), [])

    assert {name for name, _ in results} >= {"all w-1", "some cp-*", "other None"}
