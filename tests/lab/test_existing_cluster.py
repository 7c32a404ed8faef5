"""Follow the manual on a cluster whose nodes were added with MetalK8s's own guide."""

import json

import pytest
import yaml

from tests.lab.clusters import runs_on
from tests.lab.hosts import get, kubectl, names, on, run_successfully, runner, until
from tests.lab.imitation import METALK8S_134, assert_host_is_reset, installed
from tests.lab.members import voters
from tests.lab.snapshots import changes, keeps, snapshot
from tests.lab.test_node_changes import ADDRESSES, write_declaration

pytestmark = [pytest.mark.full, runs_on(METALK8S_134)]

ROLES = {"worker-1": ["node"], "cp-1": ["master", "etcd"]}


def add_by_hand(cluster, name):
    ssh = {
        "host": ADDRESSES[name],
        "user": "deploy",
        "sudo": "true",
        "key-path": "/etc/metalk8s/pki/salt-bootstrap",
    }
    labels = {f"node-role.kubernetes.io/{role}": "" for role in ROLES[name]}
    metadata = {
        "name": name,
        "annotations": {f"metalk8s.scality.com/ssh-{key}": value for key, value in ssh.items()},
        "labels": {**labels, "metalk8s.scality.com/version": cluster.version, "rack": "a"},
    }
    manifest = {"apiVersion": "v1", "kind": "Node", "metadata": metadata}
    kubectl("apply", "--filename=-", stdin=json.dumps(manifest))
    on(name, "mount", "-o", "remount,bind,exec", "/var/tmp")
    pillar = json.dumps({"orchestrate": {"node_name": name}})
    command = ("salt-run", "state.orchestrate", "metalk8s.orchestrate.deploy_node")
    on("bootstrap", *command, f"saltenv={cluster.saltenv}", f"pillar={pillar}", timeout=900)


@snapshot(installed)
def built_by_hand(cluster):
    write_declaration({})
    on("bootstrap", "rm", "/etc/metalk8s/pki/known_hosts")
    for name in ROLES:
        add_by_hand(cluster, name)
    # MetalK8s has killed the controller managers, and has left the API proxies outdated.
    until("a healthy cluster", lambda: runner("expand")[0] == runner("health")[0] == 0)


def run(*arguments):
    return run_successfully(*arguments, launcher=True)


def import_nodes():
    output = on("bootstrap", "metalk8s-expand", "declare").stdout
    nodes = yaml.safe_load(output)["metalk8s_expand"]["nodes"]
    write_declaration(nodes)
    return nodes


def describe_nodes():
    return [
        (node["metadata"]["labels"], node["metadata"]["annotations"], node["spec"])
        for node in get("nodes")["items"]
    ]


@keeps(built_by_hand)
def test_import_changes_no_node():
    before = describe_nodes()

    run("check_ssh", "worker-1")
    assert import_nodes().keys() == ROLES.keys()

    assert run("host_keys")["verified"]
    report = run("expand")
    assert report["unchanged"]
    assert None not in report["versions"].values()
    assert describe_nodes() == before
    write_declaration({})


@changes(built_by_hand)
def test_imported_nodes_are_replaced_on_another_host_and_on_their_own():
    nodes = import_nodes()
    nodes["cp-2"] = {**nodes.pop("cp-1"), "address": ADDRESSES["cp-2"]}
    write_declaration(nodes)
    host = run("host_keys", "cp-2")["hosts"]["cp-2"]
    assert not host["verified"]
    nodes |= yaml.safe_load(host["line"])
    write_declaration(nodes)
    run("replace_node", "cp-1", "new=cp-2")

    nodes["worker-9"] = nodes.pop("worker-1")
    write_declaration(nodes)
    run("replace_node", "worker-1", "new=worker-9")

    assert names(get("nodes")) == ["bootstrap", "cp-2", "worker-9"]
    assert voters() == ["bootstrap", "cp-2"]
    assert_host_is_reset("cp-1")
    run("health")
