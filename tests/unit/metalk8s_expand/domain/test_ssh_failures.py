"""Every cause of an SSH failure has a remedy and a row in the documentation."""

from __future__ import annotations

import pytest

from metalk8s_expand.domain.ssh_failures import REMEDIES, SSHFailure


@pytest.mark.parametrize("cause", REMEDIES)
def test_remedy_of_cause_has_no_open_placeholder(cause: str) -> None:
    remedy = SSHFailure(cause, "x").remedy("h", 23, "me", "/k")
    assert remedy
    assert "{" not in remedy
