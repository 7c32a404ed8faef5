"""Values and errors must arrive in a process that has none of the sender's classes."""

import datetime
import pickle
from collections import OrderedDict
from pathlib import Path

import pytest
import salt.exceptions

from metalk8s_expand.platform.messages import Notice
from metalk8s_expand.runs.steps import StepName
from metalk8s_expand_shim import wire


def test_values_arrive_as_built_in_types():
    day = datetime.date(2026, 1, 2)
    value = OrderedDict(
        step=StepName.DEPLOY, notes=(Notice("a", "text"),), path=Path("/x"), day=day
    )

    data = pickle.dumps(wire.to_plain(value))

    assert pickle.loads(data) == {"step": "deploy", "notes": ("text",), "path": "/x", "day": day}
    assert b"metalk8s_expand" not in data
    assert b"OrderedDict" not in data


class BackendError(Exception):
    pass


@pytest.mark.parametrize(
    ("error", "base"),
    [
        (salt.exceptions.SaltReqTimeoutError("late"), salt.exceptions.SaltException),
        (FileNotFoundError(2, "missing"), OSError),
        (KeyError("key"), KeyError),
        (BackendError("broken"), Exception),
    ],
)
def test_error_keeps_its_name_message_and_base_class(error, base):
    rebuilt = wire.rebuild_error(wire.describe_error(error), salt.exceptions)

    assert isinstance(rebuilt, base)
    assert (type(rebuilt).__name__, str(rebuilt)) == (type(error).__name__, str(error))
