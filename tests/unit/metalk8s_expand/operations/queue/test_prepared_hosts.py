"""``prepare`` warns if a request could add its hosts before the maintenance window."""

import pytest

REACTOR = [{"metalk8s/expand/add": ["salt://metalk8s/reactor/metalk8s_expand_add.sls"]}]


@pytest.mark.parametrize("cause", ["reactor", "request", None])
def test_prepare_warns_about_an_early_join(metalk8s, cause):
    metalk8s.declare("w-1")
    if cause == "reactor":
        metalk8s.opts["reactor"] = REACTOR
    if cause == "request":
        metalk8s.run("request w-1")

    warnings = metalk8s.prepare(dry_run=True)["warning_details"]
    notes = metalk8s.prepare()["note_details"]

    for messages in (warnings, notes):
        assert ("may-join-early" in [each["code"] for each in messages]) == bool(cause)
