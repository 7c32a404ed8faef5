"""Problems, notes and warnings have a code and a node in JSON, beside their text."""

from __future__ import annotations

import json
import pickle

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

NOT_READY = "is not Ready: it has never reported its status"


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
