"""Adding a name to ``releases.py`` is enough to follow a renamed state."""

from types import SimpleNamespace

import pytest

from metalk8s_expand.cluster.nodes import roles
from metalk8s_expand.deployments.metalk8s import releases
from metalk8s_expand.deployments.metalk8s.adjustments import rules
from metalk8s_expand.deployments.metalk8s.adjustments.state_calls import Call
from metalk8s_expand.deployments.resolver import find_role_blockers
from metalk8s_expand.platform.salt.saltenv import ORCHESTRATION

NAMES = ("new", "old")
each_name = pytest.mark.parametrize("name", [*NAMES, "unrelated"])


@each_name
def test_health_check_before_the_etcd_role_rules_out_a_learner(monkeypatch, name):
    monkeypatch.setattr(releases.ETCD_ROLE, "names", NAMES)
    peer_url = "https://192.0.2.1:2380"
    deployment = {
        "check": [Call(rules.HEALTH_CHECK_FUNCTION, (), {})],
        "install": [Call("salt.state", (), {"sls": [name]})],
        "register": [Call(rules.ENSURE_MEMBER_FUNCTION, (), {"peer_urls": [peer_url]})],
    }
    assert rules.accepts_learner(deployment, peer_url) == (name not in NAMES)


@each_name
@pytest.mark.parametrize("role", roles.OPTIONAL)
def test_optional_role_is_found_under_any_of_its_names(monkeypatch, role, name):
    monkeypatch.setattr(releases.OPTIONAL_ROLES[role], "names", NAMES)
    files = SimpleNamespace(has_sls=lambda sls, _: sls in (name, ORCHESTRATION))
    node = SimpleNamespace(name="w-1", version="1.0", roles=(role,))
    assert ("w-1" in find_role_blockers(files, [node])) == (name not in NAMES)
