"""Under the ``metalk8s-expand`` launcher, suggested commands work on the bootstrap host."""

import pytest

from bundle import launcher
from metalk8s_expand.commands.boundary import runner_boundary
from metalk8s_expand.platform.errors import ExpandError
from metalk8s_expand.platform.messages import Command, Hint


@pytest.fixture(autouse=True)
def _launched(monkeypatch):
    monkeypatch.setenv(launcher.LAUNCHER_VARIABLE, "1")


@pytest.mark.parametrize("output", ["", "json"])
@pytest.mark.parametrize(
    ("suggested", "shown"),
    [
        ("salt-run metalk8s_expand.expand w-1", "metalk8s-expand expand w-1"),
        ("salt-run -d metalk8s_expand.plan", "metalk8s-expand plan --help"),
        *((f"{name} x", f"metalk8s-expand {name} x") for name in launcher.SALT_PROGRAMS),
        (
            "salt-run metalk8s_expand.stop && salt-key -L",
            "metalk8s-expand stop && metalk8s-expand salt-key -L",
        ),
        ("systemctl restart salt-minion", "systemctl restart salt-minion"),
    ],
)
def test_error_suggests_a_command_for_the_host(metalk8s, output, suggested, shown):
    @runner_boundary(dict, lambda: {**metalk8s.opts, "__cli": "salt-run", "output": output})
    def fail():
        raise ExpandError("salt-ssh failed", hint=Hint("run: ", Command(suggested)))

    error = fail()["error"]

    text = error["text"] if output else error
    assert f"run: {shown}" in text
    assert "metalk8s-expand salt-ssh failed" not in text
    assert not output or error["commands"] == [shown]


def test_plan_has_the_same_digest_in_both_forms(metalk8s):
    metalk8s.declare("w-1")
    digest = metalk8s.plan()["digest"]
    metalk8s.opts["__cli"] = "salt-run"

    assert f"metalk8s-expand expand plan={digest[:12]}" in metalk8s.plan()["text"]
