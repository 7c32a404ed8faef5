"""An operator who asks for a prompt also gets one from the command that is suggested next."""

import pytest

from tests.fakes.operator import FakeOperator
from tests.fakes.runner import drifted, node


@pytest.mark.parametrize("confirm", [True, False])
def test_command_after_a_dry_run(make_runner, confirm):
    runner = make_runner(drifted("w-1"), __cli="salt-run")
    result = runner.expand("w-1", dry_run=True, confirm=confirm)
    assert ("confirm=True" in result["text"]) == confirm


@pytest.mark.parametrize("confirm", [True, False])
def test_command_after_a_failure(make_runner, confirm):
    runner = make_runner(node("w-1"), node("w-2")).asking(FakeOperator("yes"))
    runner.ctx.opts["output"] = None
    runner.cluster.kube.pod_network.faults["w-1"] = "dns"
    result = runner.expand("w-1", probe=True, confirm=confirm)
    assert ("confirm=True" in result["text"]) == confirm
