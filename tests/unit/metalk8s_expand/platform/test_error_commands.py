"""An error keeps the commands in its message."""

import pytest

from metalk8s_expand.platform import errors
from metalk8s_expand.platform.messages import Hint, build_command

COMMAND = build_command("status")


@pytest.mark.parametrize(
    "kind", [errors.ExpandError, errors.SettingsError, errors.UnreachableError]
)
def test_commands_of_the_message_are_fields(kind: type[errors.ExpandError]) -> None:
    message = Hint("see ", COMMAND)
    error = kind(message)
    assert error.message == message.text
    assert error.as_dict()["commands"] == [COMMAND.text]
    assert error.as_problem.commands == (COMMAND,)


def test_command_that_was_truncated_away_is_dropped() -> None:
    padding = "x" * errors.MAX_MESSAGE_LENGTH
    error = errors.ExpandError(Hint(padding, COMMAND, padding))
    assert COMMAND.text not in error.message
    assert error.as_dict()["commands"] == []
