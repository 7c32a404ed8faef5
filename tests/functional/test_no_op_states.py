"""Real Salt runs an orchestration in which some states have been turned into no-ops."""

from __future__ import annotations

from tests import extension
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
PROGRAM = """
import time
from metalk8s_expand.platform.salt.states import orchestration_result, orchestrations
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
