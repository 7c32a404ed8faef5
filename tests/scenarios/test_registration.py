"""``manifest``, ``register`` and ``declare``, and roles that need no deployment."""

import mock
import pytest
import yaml

from metalk8s_expand.cluster.nodes.cordon import is_cordoned_by_us
from tests.simulation.examples import (
    NODES,
    ROLE_PREFIX,
    TERMINAL,
    create_cluster,
    drift,
    list_problems,
    list_steps,
    run,
    show,
)

SSH = "metalk8s.scality.com/ssh-"


@pytest.fixture
def cluster(tmp_path):
    return create_cluster(tmp_path)


def test_manifest_follows_the_declaration_or_the_arguments(cluster):
    declared = yaml.safe_load(cluster.call("manifest", "infra-1"))
    given = yaml.safe_load(cluster.call("manifest", "w-9", profile="worker", address="192.0.2.9"))

    assert declared["metadata"]["name"] == "infra-1"
    assert declared["spec"]["taints"] == [{"key": ROLE_PREFIX + "infra", "effect": "NoSchedule"}]
    assert given["metadata"]["annotations"][SSH + "host"] == "192.0.2.9"


def test_register_creates_a_cordoned_node_once(cluster):
    cluster.declare("w-3")

    preview = run(cluster, "register w-3 dry_run=True")

    assert preview["changes"] == [{"path": "Node", "found": None, "wanted": "created and cordoned"}]
    assert cluster.changes == []
    assert {**cluster.run("register w-3"), "dry_run": True} == preview
    assert cluster.node("w-3")["spec"]["unschedulable"] is True
    assert is_cordoned_by_us(cluster.node("w-3"))
    assert cluster.run("register w-3") == {"node": "w-3", "changes": []}


def test_register_refuses_a_prepared_master(cluster):
    cluster.declare("cp-1")
    assert "error" not in cluster.run("register cp-1 dry_run=True")
    cluster.prepare()

    result = cluster.run("register cp-1")

    assert [code for code, _ in list_problems(result)] == ["prepared-master-registered"]
    assert (result["retcode"], cluster.kube.node("cp-1")) == (5, None)


class TestDeclare:
    @pytest.fixture(autouse=True)
    def _adopted(self, cluster):
        """Leave Nodes as MetalK8s's UI does, with each default of SSH, and no declaration."""
        cluster.declare("w-3")
        cluster.run("register w-3")
        for name in ("w-1", "w-3", "infra-1"):
            metadata = cluster.node(name)["metadata"]
            metadata["annotations"] |= {SSH + "port": "22", SSH + "user": "root"}
            metadata["labels"]["example.com/disk"] = "010"
        cluster.pillar = None
        cluster.forget_events()

    def test_printed_declaration_leaves_only_deployments_to_do(self, cluster):
        with mock.patch.dict(cluster.opts, TERMINAL):
            cluster.pillar = yaml.safe_load(cluster.call("declare"))["metalk8s_expand"]

        plan = cluster.plan()

        [node] = plan["workers"]
        assert (sorted(plan["unchanged"]), node["changes"]) == (sorted(NODES), [])
        assert {"deploy", "register"} & set(list_steps(node)) == {"deploy"}
        assert (cluster.pillar["nodes"]["infra-1"]["profile"], cluster.kube.writes) == ("infra", [])

    def test_result_names_the_nodes_that_it_cannot_describe(self, cluster):
        drift(cluster, "w-2")

        result = run(cluster, "declare *")

        assert sorted(result["undescribed"]) == ["boot", "w-2"]
        assert "# boot is not described" in result["yaml"]
        assert yaml.safe_load(result["yaml"]) == result["declaration"]
        assert cluster.run("declare w-2,w-1")["retcode"] == 5

    def test_names_and_globs_select_nodes(self, cluster):
        declared = cluster.run("declare infra-*,w-1")["declaration"]["metalk8s_expand"]
        error = cluster.run("declare w-1,w-9,x-*")["error"]

        assert sorted(declared["nodes"]) == ["infra-1", "w-1"]
        assert (error["code"], error["retcode"]) == ("no-matching-node", 2)
        assert [problem["value"] for problem in error["problems"]] == ["w-9", "x-*"]

    def test_profile_and_key_directory_of_the_pillar_are_used(self, cluster):
        cluster.node("w-1")["metadata"]["annotations"][SSH + "key-path"] = (
            "/srv/keys/salt-bootstrap"
        )
        profiles = {"fast": {"roles": ["node"], "labels": {"example.com/disk": "010"}}}
        cluster.pillar = {"key_directory": "/srv/keys", "profiles": profiles, "nodes": {}}

        declared = cluster.run("declare w-1")["declaration"]["metalk8s_expand"]

        assert declared["nodes"] == {
            "w-1": {"profile": "fast", "address": cluster.addresses["w-1"]}
        }
        assert (declared["key_directory"], declared["profiles"]) == ("/srv/keys", profiles)


class TestOptionalRoles:
    """The role ``registry``, and role labels that this project does not know."""

    def declare(self, cluster, name, **entry):
        cluster.declare(name)
        cluster.pillar["nodes"][name] = {"address": cluster.addresses[name], **entry}

    @pytest.mark.parametrize("roles", [["registry"], ["node", "registry"]])
    def test_registry_is_a_role_where_the_saltenv_has_it(self, cluster, roles):
        cluster.master.write_sls("metalk8s.roles.registry.init")
        self.declare(cluster, "w-3", roles=roles, taints=["registry"])

        plan = cluster.plan()

        assert (plan["retcode"], plan["workers"][0]["roles"]) == (0, roles)

    @pytest.mark.parametrize("name", ["w-3", "w-1"], ids=["new", "deployed"])
    def test_registry_is_refused_where_the_saltenv_lacks_it(self, cluster, name):
        self.declare(cluster, name, roles=["node", "registry"])

        plan = cluster.plan(name)

        assert (plan["retcode"], cluster.saltenv in plan["workers"][0]["refused"]) == (2, True)

    @pytest.mark.parametrize(
        ("role", "entry"),
        [
            ("registry", {"roles": ["node", "registry"]}),
            ("registry", {"profile": "worker", "labels": {ROLE_PREFIX + "registry": ""}}),
            ("gpu", {"profile": "worker", "labels": {ROLE_PREFIX + "gpu": ""}}),
        ],
    )
    def test_deployed_node_gains_the_label_without_a_deployment(self, cluster, role, entry):
        if "roles" in entry:
            cluster.master.write_sls("metalk8s.roles.registry.init")
        self.declare(cluster, "w-1", **entry)

        [node] = cluster.expand()["nodes"]

        assert (node["ok"], list_steps(node)) == (True, ["register", "verify"])
        assert ROLE_PREFIX + role in cluster.node("w-1")["metadata"]["labels"]
        assert cluster.plan()["unchanged"] == NODES

    @pytest.mark.parametrize("role", ["registry", "gpu"])
    def test_undeclared_label_and_taint_stay(self, cluster, role):
        cluster.node("w-1")["metadata"]["labels"][ROLE_PREFIX + role] = ""
        cluster.node("w-1")["spec"]["taints"] = [
            {"key": ROLE_PREFIX + role, "effect": "NoSchedule"}
        ]

        plan = cluster.plan()

        assert (plan["retcode"], plan["unchanged"]) == (0, NODES)

    @pytest.mark.parametrize("role", ["bootstrap", "ca", "minion"])
    def test_role_that_metalk8s_assigns_is_not_suggested(self, cluster, role):
        self.declare(cluster, "w-1", profile="worker", labels={ROLE_PREFIX + role: ""})

        error = cluster.plan()["error"]

        assert (error["retcode"], "to roles" in error["text"]) == (2, False)


def test_rolled_back_node_can_be_removed_without_its_declaration(cluster):
    cluster.behaviors["w-9"].fails_in_highstate = "it broke"
    cluster.run("add_node w-9 profile=worker address=192.0.2.250")
    assert cluster.kube.node("w-9") is None

    steps = list_steps(cluster.remove("w-9", dry_run=True))
    assert (steps[0], steps[-2:]) == ("guard", ["retire", "key"])
    assert "retire" in show(cluster, "remove_node w-9 dry_run=True")
    assert cluster.remove("w-9")["ok"]

    assert (cluster.is_removed("w-9"), cluster.machines["192.0.2.250"].is_wiped) == (True, True)


def test_refused_removal_exits_as_its_dry_run(cluster):
    preview = cluster.remove("w-9", dry_run=True)

    assert preview["refused"]
    assert preview["retcode"] == cluster.remove("w-9")["retcode"] != 0
