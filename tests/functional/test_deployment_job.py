"""Run an orchestration through a real master and minion, started the way a deployment is.

This is the quick test for a release of Salt. Its states reach Salt in each of the ways that
MetalK8s's ``deploy_node`` does.
"""

import json

import pytest

from tests import extension, masters

SALTENV = "metalk8s-1"
MINION = "w-1"
# More than a socket buffers, and less than Salt's max_event_size.
LARGE_RESULT_SIZE = 900_000
TREE = {
    "deploy.sls": """
{%- set node = pillar.orchestrate.node_name %}
Call a runner:
  salt.runner:
    - name: test.arg
    - rendered: {{ salt.saltutil.runner("test.arg", arg=[node])["args"] | json }}
Ask which minions are up:
  salt.runner: [name: test.arg, up: {{ salt.saltutil.runner("manage.up") | json }}]
Call a wheel function:
  salt.runner:
    - name: salt.cmd
    - arg: [saltutil.wheel, key.list, accepted]
Call a function on the minion:
  salt.function: [name: test.echo, tgt: {{ node }}, arg: [{{ pillar.word }}], expect_minions: True]
Apply states on the minion:
  salt.state: [tgt: {{ node }}, sls: host, saltenv: {{ saltenv }}]
Start a nested orchestration:
  salt.runner:
    - name: state.orchestrate
    - mods: [nested]
    - saltenv: {{ saltenv }}
    - pillar: {{ pillar | json }}
Skip this state:
  test.fail_without_changes: [require: [Start a nested orchestration]]
""",
    "nested.sls": """
Call a nested runner:
  salt.runner: [name: test.arg, nested: {{ pillar.orchestrate.node_name }}]
""",
    "host.sls": "Change the host: test.succeed_with_changes",
}
RUNNER = f"""
import gc
import os
import sys
import time

sys.path.insert(0, {str(extension.LIBRARY)!r})

from metalk8s_expand.commands.boundary import runner_boundary
from metalk8s_expand.platform.salt import orchestration_result, orchestrations


def start():
    # Salt 3006.27 gives a runner these options if an orchestration in "base" calls it.
    jobs = orchestrations.Orchestrations({{**__opts__, "saltenv": "base", "pillarenv": "base"}})
    job = jobs.generate_job_id()
    pillar = {{"orchestrate": {{"node_name": {MINION!r}}}}}
    jobs.start(job, "deploy", {SALTENV!r}, pillar, ["Skip this state"])
    while jobs.result(job) is None and not jobs.is_dead(job):
        time.sleep(0.1)
    result = jobs.result(job)
    return {{
        "problems": list(map(str, orchestration_result.find_problems(result))),
        "result": result,
    }}


@runner_boundary(lambda: __context__, lambda: __opts__)
def return_much():
    if (child := os.fork()) == 0:
        gc.collect()
        os._exit(0)
    os.waitpid(child, 0)
    return {{"text": "x" * {LARGE_RESULT_SIZE}}}
"""


@pytest.fixture(scope="module")
def master(salt_factories, tmp_path_factory):
    """Start a master that serves ``TREE``, and its minion."""
    # The path of a socket must be short.
    base = tmp_path_factory.mktemp("m")
    files = {
        **{f"tree/{name}": text for name, text in TREE.items()},
        "runners/deployment.py": RUNNER,
        "archive-pillar/top.sls": json.dumps({SALTENV: {"*": ["words"]}}),
        "archive-pillar/words.sls": "word: echoed",
    }
    for name, text in files.items():
        (base / name).parent.mkdir(exist_ok=True)
        (base / name).write_text(text)
    master = masters.master(
        salt_factories,
        base,
        {"runner_dirs": [str(base / "runners")]},
        file_roots={SALTENV: [str(base / "tree")]},
        pillar_roots={SALTENV: [str(base / "archive-pillar")]},
        worker_threads=3,
    )
    minion = master.salt_minion_daemon(
        MINION,
        defaults={"root_dir": str(base / "minion")},
        overrides=masters.QUICK_OPTIONS,
    )
    with master.started(), minion.started():
        yield master


def test_orchestration_reaches_runners_the_wheel_a_minion_and_another_orchestration(master):
    # sudo makes Salt attribute a job to a user that does not exist.
    command = master.salt_run_cli(
        timeout=masters.LIMIT_S, environ={**extension.environment(), "SUDO_USER": "operator"}
    )

    outcome = command.run("deployment.start")

    assert outcome.data["problems"] == [], outcome
    [states] = outcome.data["result"]["data"].values()
    changes = {key.split("_|-")[1]: state["changes"] for key, state in states.items()}
    assert changes["Call a runner"]["return"]["kwargs"]["rendered"] == [MINION]
    assert changes["Ask which minions are up"]["return"]["kwargs"]["up"] == [MINION]
    assert changes["Call a wheel function"]["return"]["return"] == {"minions": [MINION]}
    assert changes["Call a function on the minion"]["ret"] == {MINION: "echoed"}
    assert "Change the host" in json.dumps(changes["Apply states on the minion"]["ret"][MINION])
    assert f'"nested": "{MINION}"' in json.dumps(changes["Start a nested orchestration"])
    assert changes["Skip this state"] == {}


def test_large_result_is_returned_after_a_fork(master):
    outcome = master.salt_run_cli(timeout=masters.LIMIT_S).run("deployment.return_much")

    assert outcome.returncode == 0, outcome.stderr
    assert len(outcome.data["text"]) == LARGE_RESULT_SIZE
