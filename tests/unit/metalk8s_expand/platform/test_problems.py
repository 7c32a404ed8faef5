"""Problems, notes and warnings have a code and a node in JSON, beside their text."""

from __future__ import annotations

import json
import pickle
from typing import Any

from metalk8s_expand.platform.errors import (
    MAX_MESSAGE_LENGTH,
    DeployError,
    InvalidField,
    SettingsError,
)
from metalk8s_expand.platform.messages import (
    Command,
    Hint,
    Problem,
    build_command,
    chain_commands,
    describe_node,
    label_with_node,
    load_hint,
    to_problem,
)
from metalk8s_expand.platform.salt import cache
from tests.fakes.runner import node
from tests.fakes.runner_scenarios import MakeRunner, everyone

NOT_READY = "is not Ready: it has never reported its status"


def build_unready_nodes() -> list[dict[str, Any]]:
    """Return all declared nodes, of which the two workers are not Ready."""
    workers = [node("w-1"), node("w-2")]
    for worker in workers:
        worker["status"]["conditions"] = []
    return [*workers, node("i-1")]


def test_health_gives_code_and_node_of_each_problem(make_runner: MakeRunner) -> None:
    result = make_runner(*build_unready_nodes()).health()

    error = result["error"]
    details = dict(zip(error["problems"], error["problem_details"], strict=True))
    assert details[f"Node w-1 {NOT_READY}"] == {
        "code": "node-not-ready",
        "node": "w-1",
        "message": NOT_READY,
        "commands": [],
    }
    assert result["warning_details"] == []


def test_status_gives_details_and_merges_problems(make_runner: MakeRunner) -> None:
    nodes = make_runner(*build_unready_nodes()).status()["nodes"]
    text = make_runner(*build_unready_nodes(), __cli="salt-run").status()["text"]

    assert nodes["w-2"]["problems"] == [f"Node w-2 {NOT_READY}"]
    assert nodes["w-2"]["problem_details"] == [
        {"code": "node-not-ready", "node": "w-2", "message": NOT_READY, "commands": []}
    ]
    assert f"w-1, w-2 (2 nodes): {NOT_READY}" in text


def test_report_gives_details_of_each_note(make_runner: MakeRunner) -> None:
    runner = make_runner(*everyone())

    report = runner.expand()

    details = dict(zip(report["notes"], report["note_details"], strict=True))
    assert details["w-1: nothing to change"] == {
        "code": "node-unchanged",
        "node": "w-1",
        "message": "nothing to change",
        "commands": [],
    }
    assert runner.report(None)["note_details"] == report["note_details"]


def test_plan_gives_details_of_each_warning(make_runner: MakeRunner) -> None:
    cordoned = node("w-1")
    cordoned["spec"] = {"unschedulable": True}

    plan = make_runner(cordoned, node("w-2"), node("i-1")).plan()

    details = dict(zip(plan["warnings"], plan["warning_details"], strict=True))
    (warning,) = [text for text, detail in details.items() if detail["code"] == "node-cordoned"]
    assert details[warning]["node"] == "w-1"
    assert warning == f"Node w-1 {details[warning]['message']}"


def test_report_without_details_is_returned_as_stored_and_still_merged(
    make_runner: MakeRunner,
) -> None:
    error = {"message": "it failed", "problems": ["Node w-3 is gone", "Node w-4 is gone"]}
    stored = {
        "id": "20250101000000",
        "ok": False,
        "retcode": 8,
        "elapsed": 1.0,
        "nodes": [{"name": "i-1", "ok": False, "error": error}],
        "notes": ["w-1: nothing to change", "w-2: nothing to change"],
    }
    runner = make_runner()
    cache.save_report(runner.opts, stored)
    terminal = make_runner(__cli="salt-run")
    cache.save_report(terminal.opts, stored)

    text = terminal.report(None)["text"]

    assert runner.report(None) == stored
    assert "w-1, w-2 (2 nodes): nothing to change" in text
    assert "w-3, w-4 (2 nodes): is gone" in text


def test_details_survive_pickle() -> None:
    problems = [describe_node("node-not-ready", "w-1", NOT_READY), to_problem("etcd has no leader")]
    error = DeployError("it failed", hint=build_command("status"), problems=problems)

    assert pickle.loads(pickle.dumps(error)).as_dict() == error.as_dict()


def test_details_are_escaped_and_bounded() -> None:
    problem = label_with_node("node-drift", "w-1\x1b", "\x1b" + "x " * MAX_MESSAGE_LENGTH)

    data = DeployError("it failed", problems=[problem]).as_dict()

    (detail,) = data["problem_details"]
    assert detail["node"] == "w-1\\x1b"
    assert data["problems"] == [f"{detail['node']}: {detail['message']}"]
    assert "\x1b" not in detail["message"]
    assert len(detail["message"]) < MAX_MESSAGE_LENGTH + 100


def test_details_of_invalid_input_are_redacted() -> None:
    key = "-----BEGIN OPENSSH PRIVATE KEY----- c2VjcmV0"
    problems: list[InvalidField | Problem] = [
        label_with_node("node-drift", "w-1", key),
        label_with_node("node-drift", key, "is unknown"),
        InvalidField("ssh:key", key, "is not a path"),
    ]

    data = SettingsError("invalid", problems=problems).as_dict()

    assert "c2VjcmV0" not in json.dumps(data)
    assert data["problem_details"][2]["code"] == "invalid-field"


def test_wrapped_error_keeps_its_code_node_and_commands() -> None:
    status, logs = build_command("status"), build_command("logs", "cp-1")
    inner = DeployError("no", code="quorum-at-risk", node="cp-1", hint=Hint("see: ", status))
    problem = inner.as_problem.prepend("the cleanup failed: ").extend("; or: ", logs)

    (detail,) = DeployError("it failed", problems=[problem]).as_dict()["problem_details"]

    assert (detail["code"], detail["node"]) == ("quorum-at-risk", "cp-1")
    assert detail["commands"] == [status.text, logs.text]


def test_commands_do_not_reveal_what_was_redacted() -> None:
    begin = "-----BEGIN OPENSSH PRIVATE KEY----- "
    for hint in (Hint(begin, Command("cat c2VjcmV0")), Hint(Command(f"cat {begin}c2VjcmV0"))):
        problems = [to_problem(hint), InvalidField("ssh:key", None, "is missing", hint)]

        data = SettingsError("invalid", hint=hint, problems=problems).as_dict()

        assert "c2VjcmV0" not in json.dumps(data)


def test_command_that_starts_with_another_survives_json() -> None:
    remove = build_command("remove_node", "w-1")
    hint = Hint(remove, "; or: ", chain_commands(remove, build_command("expand")))

    data = DeployError("it failed", hint=hint, log=build_command("logs", "w-1")).as_dict()

    assert load_hint(data["hint"], data["commands"]).commands == hint.commands
