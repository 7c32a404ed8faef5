"""Salt renders the deployment of each MetalK8s release, and the plan has all adjustments."""

from __future__ import annotations

import json

import pytest

from metalk8s_expand.platform.salt import generated_sls
from metalk8s_expand.platform.salt.saltenv import ORCHESTRATION, PREPARATION
from metalk8s_expand.platform.salt.sls_renderer import open_renderer
from tests.functional.metalk8s_releases import RELEASES, write_tree
from tests.results import read_deployment
from tests.simulation.cluster import VERSION, Cluster

KILL = "Kill kube-controller-manager on all master nodes"
RESTART_DNS = "Restart CoreDNS pods"
ROLES = ["master", "etcd", "infra"]
LAST_STATES = [f"Mark node cp-1 as running {VERSION}", "Explain the stale marker on cp-1"]


@pytest.fixture
def cluster(release, tmp_path, simulation):
    cluster = Cluster(tmp_path)
    write_tree(release, cluster.master.tree)
    # The state that installs Python 3.6 reads this URL.
    path = tmp_path / "pillar" / "cluster.sls"
    pillar = json.loads(path.read_text())
    pillar["metalk8s"]["cluster"] = {"artifacts": {"url": "http://192.0.2.1:8080"}}
    path.write_text(json.dumps(pillar))
    return cluster


@pytest.mark.parametrize("release", RELEASES)
def test_plan_has_all_adjustments(cluster):
    cluster.declare("cp-1")
    cluster.pillar["nodes"]["cp-1"] = {"roles": ROLES, "address": "192.0.2.2"}

    result = cluster.plan()

    assert [
        warning for warning in result["warnings"] if "MetalK8s's deployment of" in warning
    ] == []
    plan = read_deployment(result, "cp-1")
    assert "prepare" in [step["name"] for step in plan["steps"]]
    adjustments = plan["adjustments"]
    assert adjustments == {
        "skipped": [KILL],
        "deferred": [RESTART_DNS],
        "etcd_join": "learner",
        "skipped_uncordon": ["Uncordon the node"],
    }


@pytest.mark.parametrize(("release", "expected"), [("134.0.5", LAST_STATES), ("133.0.13", [])])
def test_only_newer_releases_require_the_disruptive_states(cluster, expected):
    nodes = {"cp-1": {"version": VERSION, "roles": ROLES}}
    pillar = {"orchestrate": {"node_name": "cp-1"}, "metalk8s": {"nodes": nodes}}

    with open_renderer(cluster.opts, f"metalk8s-{VERSION}", pillar) as renderer:
        states = renderer.render(ORCHESTRATION, {"manage.up": []})

    for requisite in ({"salt": KILL}, {"module": RESTART_DNS}):
        dependents = [name for name in states if json.dumps(requisite) in json.dumps(states[name])]
        assert dependents == expected


@pytest.mark.parametrize("release", ["134.0.5"])
def test_updated_pillar_renders_like_a_new_renderer(cluster):
    def build_pillar(roles):
        nodes = {"new": {"version": VERSION, "roles": roles}}
        return {"orchestrate": {"node_name": "new"}, "metalk8s": {"nodes": nodes}}

    def render(first, *updates):
        with open_renderer(cluster.opts, f"metalk8s-{VERSION}", build_pillar(first)) as renderer:
            for roles in updates:
                renderer.render(ORCHESTRATION, {"manage.up": []})
                renderer.update_pillar(build_pillar(roles))
            return list(renderer.render(ORCHESTRATION, {"manage.up": []}))

    assert render(ROLES, ["node"]) == render(["node"]) != render(ROLES) == render(["node"], ROLES)


@pytest.mark.parametrize("release", ["134.0.5"])
def test_renderer_ignores_the_pillarenv_of_a_calling_orchestration(cluster):
    cluster.master.write_sls("example", "{{ pillar.metalk8s.ca.minion }}: test.nop")
    opts = {**cluster.opts, "saltenv": "other", "pillarenv": "other"}

    with open_renderer(opts, f"metalk8s-{VERSION}", {}) as renderer:
        assert list(renderer.render("example", {})) == ["boot"]


@pytest.mark.parametrize("release", ["133.0.13"])
def test_preparation_renders_with_the_images_of_the_release(cluster):
    images = dict.fromkeys(["pause", "etcd", "coredns"], 1)
    (cluster.master.tree / "metalk8s/map.jinja").write_text(
        f"{{% set repo = {{'images': {images} }} %}}"
    )
    macro = "{% macro build_image_name(name) %}{{ saltenv }}/{{ name }}{% endmacro %}"
    (cluster.master.tree / "metalk8s/repo/macro.sls").write_text(macro)
    cluster.declare("cp-1")
    spec = {"containers": [{"image": "old/etcd:1"}, {"image": "elsewhere/agent:1"}]}
    daemon_set = {"metadata": {"name": "agent"}, "spec": {"template": {"spec": spec}}}
    cluster.kube.put("/apis/apps/v1/namespaces/kube-system/daemonsets", daemon_set)
    cluster.prepare()
    saltenv = f"metalk8s-{VERSION}"
    opts = {**cluster.opts, **generated_sls.build_options(cluster.opts, saltenv)}
    pillar = {"orchestrate": cluster.preparations[0].options}

    with open_renderer(opts, saltenv, pillar) as renderer:
        states = renderer.render(PREPARATION, {})

    first, *_, last = states
    assert first == "Install python36"
    pulled = [name for name in images if f"{saltenv}/{name}" in json.dumps(states[last])]
    assert pulled == ["pause", "etcd"]
    assert "agent" not in json.dumps(states[last])
