"""``probe`` is parsed like the other flags, although its default is None."""

import pytest


@pytest.mark.parametrize("function", ["add_node", "expand"])
@pytest.mark.parametrize("value", ["false", "true"])
def test_quoted_value_is_a_boolean(metalk8s, function, value):
    metalk8s.declare("w-1")

    plan = metalk8s.call(function, "w-1", probe=value, dry_run=True)

    assert (plan.get("error"), plan["retcode"]) == (None, 0)
