"""``prepare`` warns if a request could add its hosts before the maintenance window."""

import pytest

REACTOR_FILES = {
    "reactor": "salt://metalk8s/reactor/metalk8s_expand_add.sls",
    "local reactor": "/srv/reactor/metalk8s_expand_add.sls",
}


@pytest.mark.parametrize("cause", [*REACTOR_FILES, "request", None])
def test_prepare_warns_about_an_early_join(metalk8s, cause):
    metalk8s.declare("w-1")
    if cause in REACTOR_FILES:
        metalk8s.opts["reactor"] = [{"metalk8s/expand/add": [REACTOR_FILES[cause]]}]
    if cause == "request":
        metalk8s.run("request w-1")

    warnings = metalk8s.prepare(dry_run=True)["warning_details"]
    notes = metalk8s.prepare()["note_details"]

    for messages in (warnings, notes):
        assert ("may-join-early" in [each["code"] for each in messages]) == bool(cause)
