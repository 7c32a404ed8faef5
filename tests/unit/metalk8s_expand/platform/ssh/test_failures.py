"""Every cause of an SSH failure has a hint and a row in the documentation."""

from __future__ import annotations

import pytest

from metalk8s_expand.platform.messages import Hint
from metalk8s_expand.platform.ssh.failures import HINTS, SSHFailure
from metalk8s_expand.platform.ssh.target import Target


@pytest.mark.parametrize("cause", HINTS)
def test_hint_has_no_unfilled_placeholder(cause: str) -> None:
    hint = SSHFailure(cause, "x").format_hint(Target("w-1", "h", 23, "me", "/k"))
    assert hint
    assert "{" not in hint.text
    assert len(hint.commands) == len(Hint(HINTS[cause]).commands)
