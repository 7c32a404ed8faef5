"""An error has an exit code, keeps its codes and commands, and is safe to print."""

import json
import pickle
from pathlib import Path

import mock
import pytest

from metalk8s_expand.platform import documentation, errors
from metalk8s_expand.platform.console.messages import load_error
from metalk8s_expand.platform.documentation import locate_document
from metalk8s_expand.platform.errors import DeployError, InvalidField, SettingsError
from metalk8s_expand.platform.messages import (
    Command,
    Hint,
    build_command,
    chain_commands,
    label_with_node,
    to_notice,
)

STATUS, LOGS = build_command("status"), build_command("logs", "w-1")
KEY_START, KEY = "-----BEGIN OPENSSH PRIVATE KEY----- ", "c2VjcmV0"
ERROR = DeployError(
    Hint("it failed, see ", STATUS),
    node="w-1",
    hint=Hint(STATUS, "; or: ", chain_commands(STATUS, LOGS)),
    log=LOGS,
    job="42",
    problems=[InvalidField("a:b", {0}, "is odd", "fix it"), label_with_node("gone", "w-2", "gone")],
)


@pytest.mark.parametrize(
    ("name", "retcode", "retry"),
    [
        ("ExpandError", 1, False),
        ("SettingsError", 2, False),
        ("PreflightError", 3, False),
        ("UnreachableError", 4, True),
        ("ConflictError", 5, True),
        ("QuorumError", 6, True),
        ("DeadlineError", 7, True),
        ("DeployError", 8, False),
        ("LockedError", 9, True),
        ("StoppedError", 10, False),
    ],
)
def test_class_decides_the_exit_code(name, retcode, retry):
    data = getattr(errors, name)("m").as_dict()
    assert (data["type"], data["retcode"], data["retry"], data["text"]) == (
        name,
        retcode,
        retry,
        "m",
    )


def test_text_has_every_field():
    assert str(ERROR).splitlines() == [
        f"node w-1: {ERROR.message}",
        "  - a:b: is odd (found {0}); fix it",
        "  - w-2: gone",
        f"  do next: {ERROR.hint}",
        "  job: 42",
        f"  log: {LOGS}",
    ]


def test_error_survives_pickle_and_json():
    data = json.loads(json.dumps(pickle.loads(pickle.dumps(ERROR)).as_dict()))
    loaded = load_error(data)

    assert data == ERROR.as_dict()
    assert (loaded.headline, loaded.hint, loaded.log) == (ERROR.headline, ERROR.hint, ERROR.log)
    assert [each.code for each in loaded.problems] == ["invalid-field", "gone"]
    assert loaded.problems[1] == ERROR.problems[1]


def test_wrapped_error_is_one_line_with_its_code_node_and_commands():
    problem = ERROR.as_notice.prepend("the cleanup failed: ").extend("; or: ", Command("ls"))

    [detail] = DeployError("m", problems=[problem]).as_dict()["problem_details"]

    assert (detail["code"], detail["node"]) == (ERROR.code, "w-1")
    assert detail["commands"] == [*ERROR.as_dict()["commands"], "ls"]
    assert "job: 42" in detail["message"] and "\\n" not in detail["message"]


@pytest.mark.parametrize(
    "text", [Hint(KEY_START, Command(f"cat {KEY}")), Hint(Command(f"cat {KEY_START}{KEY}"))]
)
def test_no_field_or_command_reveals_a_secret(text):
    problems = [
        label_with_node("node-drift", text.text, text),
        InvalidField(text.text, text.text, text.text, text),
        InvalidField("ssh", [text.text], "is a list"),
    ]
    error = SettingsError(text, node=text.text, hint=text, problems=problems)
    assert KEY not in json.dumps(error.as_dict())


def test_texts_are_escaped_and_bounded():
    padding = "\x1b" + "x " * errors.MAX_MESSAGE_LENGTH
    text = Hint(padding, STATUS, padding)
    problems = [label_with_node("node-drift", "w-1\x1b", text), InvalidField("a", padding, "m")]

    data = DeployError(text, problems=problems).as_dict()

    assert data["commands"] == data["problem_details"][0]["commands"] == []
    assert data["problem_details"][0]["node"] == "w-1\\x1b"
    assert "\x1b" not in data["text"]
    assert len(data["text"]) < 2.5 * errors.MAX_MESSAGE_LENGTH


def test_problems_of_an_input_are_counted_beyond_the_limit():
    error = SettingsError("m", problems=[to_notice("p")] * (errors.MAX_PROBLEMS + 7))
    assert [each.text for each in error.problems[errors.MAX_PROBLEMS :]] == ["and 7 more problems"]


def test_hint_points_to_the_documentation_of_the_newest_archive(tmp_path: Path) -> None:
    """During an upgrade two archives are installed."""
    for name in ("0.9.0-ffffffffffff", "0.10.0-0123456789ab", "pillar"):
        (tmp_path / name / "docs").mkdir(parents=True)
    for name in ("0.9.0-ffffffffffff", "0.10.0-0123456789ab"):
        (tmp_path / name / "docs/etcd.md").touch()
    with mock.patch.object(documentation, "ARCHIVE_DIRECTORY", str(tmp_path)):
        assert locate_document("docs/etcd.md") == f"{tmp_path}/0.10.0-0123456789ab/docs/etcd.md"
        assert locate_document("docs/absent.md") == "docs/absent.md"
