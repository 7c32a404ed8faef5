"""Every error has an exit code, and its text gives the operation, node, cause and hint."""

from __future__ import annotations

import json
import pickle
from pathlib import Path

import mock
import pytest

from metalk8s_expand.platform import documentation, errors
from metalk8s_expand.platform.documentation import locate_document
from metalk8s_expand.platform.messages import to_problem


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
    ],
)
def test_errors_have_retcode_and_retry(name: str, retcode: int, retry: bool) -> None:
    error = getattr(errors, name)("m")
    assert (error.retcode, error.retry) == (retcode, retry)
    assert isinstance(error, errors.ExpandError)
    assert error.as_dict()["type"] == name


def test_text_contains_all_fields() -> None:
    problem = errors.InvalidField("a:b", 0, "is not a port", "write one")
    error = errors.DeployError(
        "state x failed",
        node="w-1",
        hint="mend it",
        log="/var/log/x",
        job="42",
        problems=[problem, "p2"],
    )
    assert str(error).splitlines() == [
        "node w-1: state x failed",
        "  - a:b: is not a port (found 0); write one",
        "  - p2",
        "  do next: mend it",
        "  job: 42",
        "  log: /var/log/x",
    ]


def test_text_of_bare_message_is_message() -> None:
    assert str(errors.ExpandError("m")) == "m"


def test_dict_with_odd_values_is_json() -> None:
    error = errors.SettingsError("m", problems=[errors.InvalidField("a", {1, 2}, "is odd"), "text"])
    data = json.loads(json.dumps(error.as_dict()))
    assert data["problems"][0]["value"] == "{1, 2}"
    assert data["problems"][1] == "text"
    assert data["text"] == str(error)


def test_errors_can_be_pickled() -> None:
    error = pickle.loads(
        pickle.dumps(errors.QuorumError("m", node="n", problems=[to_problem("p")]))
    )
    assert (error.message, error.node, error.problems) == ("m", "n", (to_problem("p"),))


def test_error_is_one_line_as_a_problem_of_another() -> None:
    """Lines inside of a problem would be printed as escapes."""
    inner = errors.UnreachableError(
        "no route", node="w-1", hint="check the address", log="sshd's log"
    )
    assert str(inner.as_problem) == "node w-1: no route; check the address; log: sshd's log"
    assert "\\n" not in str(errors.UnreachableError("not every host", problems=[inner.as_problem]))
    assert (
        str(errors.UnreachableError("no route", problems=["a", "b"]).as_problem) == "no route: a; b"
    )


def test_hint_points_to_the_documentation_of_the_newest_archive(tmp_path: Path) -> None:
    """During an upgrade two archives are installed."""
    for name in ("0.9.0-ffffffffffff", "0.10.0-0123456789ab", "pillar"):
        (tmp_path / name / "docs").mkdir(parents=True)
    for name in ("0.9.0-ffffffffffff", "0.10.0-0123456789ab"):
        (tmp_path / name / "docs/etcd.md").touch()
    with mock.patch.object(documentation, "ARCHIVE_DIRECTORY", str(tmp_path)):
        assert locate_document("docs/etcd.md") == f"{tmp_path}/0.10.0-0123456789ab/docs/etcd.md"
        assert locate_document("docs/absent.md") == "docs/absent.md"
