"""The outcome of a function that is called in a child process reaches the parent."""

from __future__ import annotations

import os
import signal

import pytest

from metalk8s_expand.platform.child_process import ChildCall
from metalk8s_expand.platform.errors import ExpandError, UnreachableError


def fail():
    raise UnreachableError("no response", hint="try again")


def die():
    os.kill(os.getpid(), signal.SIGKILL)


@pytest.mark.parametrize(
    ("function", "code"), [(fail, UnreachableError.code), (die, "child-process-killed")]
)
def test_failure_of_the_child_is_raised_in_the_parent(function, code):
    with pytest.raises(ExpandError) as raised:
        ChildCall(function).result()
    assert raised.value.code == code
