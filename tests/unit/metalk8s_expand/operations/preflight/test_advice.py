"""The advice after a failed preflight fits the command."""

import pytest


@pytest.mark.parametrize("command", ["add_node w-1", "add_node w-1 dry_run=True", "expand"])
def test_skip_failed_is_only_advised_if_another_host_can_join(metalk8s, command):
    metalk8s.declare("w-1", "w-2")
    metalk8s.machine("w-1").is_on = False

    result = metalk8s.run(command)

    error = result.get("error") or result["refusal"]
    assert ("skip_failed" in error["hint"]) == (command == "expand")
