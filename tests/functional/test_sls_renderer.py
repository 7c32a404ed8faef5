"""Salt renders the imitation's deployment, and our preparation."""

from __future__ import annotations

import json

import pytest

from metalk8s_expand.platform.salt import generated_sls
from metalk8s_expand.platform.salt.saltenv import DEPLOY_NODE_SLS, PREPARE_NODE_SLS
from metalk8s_expand.platform.salt.sls_renderer import open_renderer
from tests.simulation.cluster import VERSION, Cluster

ROLES = ["master", "etcd", "infra"]


@pytest.fixture
def cluster(tmp_path, simulation):
    return Cluster(tmp_path)


def test_updated_pillar_renders_like_a_new_renderer(cluster):
    def build_pillar(roles):
        nodes = {"new": {"version": VERSION, "roles": roles}}
        return {"orchestrate": {"node_name": "new"}, "metalk8s": {"nodes": nodes}}

    def render(first, *updates):
        with open_renderer(cluster.opts, f"metalk8s-{VERSION}", build_pillar(first)) as renderer:
            for roles in updates:
                renderer.render(DEPLOY_NODE_SLS, {"manage.up": []})
                renderer.update_pillar(build_pillar(roles))
            return list(renderer.render(DEPLOY_NODE_SLS, {"manage.up": []}))

    assert render(ROLES, ["node"]) == render(["node"]) != render(ROLES) == render(["node"], ROLES)


def test_renderer_ignores_the_pillarenv_of_a_calling_orchestration(cluster):
    cluster.master.write_sls("example", "{{ pillar.metalk8s.ca.minion }}: test.nop")
    opts = {**cluster.opts, "saltenv": "other", "pillarenv": "other"}

    with open_renderer(opts, f"metalk8s-{VERSION}", {}) as renderer:
        assert list(renderer.render("example", {})) == ["boot"]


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
        states = renderer.render(PREPARE_NODE_SLS, {})

    first, *_, last = states
    assert first == "Set grains ssh"
    pulled = [name for name in images if f"{saltenv}/{name}" in json.dumps(states[last])]
    assert pulled == ["pause", "etcd"]
    assert "agent" not in json.dumps(states[last])
