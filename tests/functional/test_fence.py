"""The fence in a real Salt job: in a job of an older run, states that require it do not run."""

from __future__ import annotations

from pathlib import Path

from saltfactories.manager import FactoriesManager
from saltfactories.utils.functional import MultiStateResult

from metalk8s_expand.platform.salt import orchestration_result
from tests import masters

# Like the roles of a node, which get the epoch from the pillar of the orchestration.
SLS = """
Refuse a job of an older run:
  metalk8s_expand_fence.admitted:
    - epoch: {{ pillar.get("orchestrate", {}).get("epoch") | json }}
    - path: PATH

Change the host:
  test.succeed_with_changes:
    - require:
      - metalk8s_expand_fence: Refuse a job of an older run
"""
FENCE = "Refuse a job of an older run"


def results(found: MultiStateResult) -> list[bool | None]:
    return [found[FENCE].result, found["Change the host"].result]


def test_fence_rejects_older_job_and_admits_manual_job(
    salt_factories: FactoriesManager, tmp_path: Path
) -> None:
    epoch = tmp_path / "expand-epoch"
    states = tmp_path / "states"
    states.mkdir()
    (states / "change.sls").write_text(SLS.replace("PATH", str(epoch)))
    minion = masters.minion(salt_factories, tmp_path, file_roots={"base": [str(states)]})
    apply = masters.loaders(minion).modules.state.apply
    newer, older = {"orchestrate": {"epoch": 7}}, {"orchestrate": {"node_name": "cp-1", "epoch": 6}}
    assert results(apply("change", pillar=newer, test=True)) == [None, None]
    assert not epoch.exists()

    first = apply("change", pillar=newer)
    assert results(first) == [True, True]
    assert first[FENCE].changes == {"epoch": {"old": None, "new": 7}}

    rejected = apply("change", pillar=older)
    assert results(rejected) == [False, False]
    assert "this job has the epoch 6" in rejected[FENCE].full_return["comment"]
    comment = rejected["Change the host"].full_return["comment"]
    assert comment.startswith(orchestration_result.REQUISITE_FAILED)

    assert results(apply("change")) == [True, True]
    assert epoch.read_text() == "7\n"
