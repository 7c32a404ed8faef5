"""The description of existing Nodes is parsed again, and its plan has nothing to do."""

from __future__ import annotations

import copy
import dataclasses
import json
from pathlib import Path
from typing import Any

import jsonschema
import pytest
import salt.utils.yaml
import yaml
from hypothesis import given
from hypothesis import strategies as st

from metalk8s_expand.cluster.config import settings
from metalk8s_expand.cluster.config.node_entry import NodeDefaults
from metalk8s_expand.cluster.nodes import manifest, roles
from metalk8s_expand.cluster.nodes.manifest import OwnedFields
from metalk8s_expand.cluster.nodes.roles import PROFILES, Profile, Taint
from metalk8s_expand.operations.expansion.planning.builder import build_plan
from metalk8s_expand.operations.expansion.planning.plan import Plan
from metalk8s_expand.operations.expansion.planning.repair_rules import NodeDiagnosis
from metalk8s_expand.operations.registration.description import GeneratedPillar, describe_nodes
from tests.fakes.nodes import READY, write_labels

ROOT = Path(__file__).resolve().parents[5]
SCHEMA = jsonschema.Draft202012Validator(
    json.loads((ROOT / "pillar/metalk8s_expand.schema.json").read_text(encoding="utf-8"))
)
KEY = "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIPJ0dRLQyBC2Jp2OJ6gSZOOwRZqdW9UzoTzjfjJUk0hH"
S = "metalk8s.scality.com/ssh-"
OWN = {
    "monitoring": Profile(
        "monitoring",
        (roles.INFRA,),
        (*roles.build_taints((roles.INFRA,)), Taint("example.com/only", "NoExecute", "yes")),
        {"example.com/monitoring": "true"},
    ),
    "labelled": Profile("labelled", (roles.NODE,), (), {"example.com/disk": "ssd"}),
}
TERMS = NodeDefaults(profiles={**PROFILES, **OWN})


def node(
    name: str = "w-1",
    node_roles: tuple[str, ...] = (roles.NODE,),
    number: int = 1,
    deployed: bool = True,
    **annotations: str,
) -> dict[str, Any]:
    """Return a Node as MetalK8s's UI registers it, which writes every SSH annotation."""
    ssh = {
        "host": f"192.0.2.{number}", "port": "22", "user": "root", "sudo": "false",
        "key-path": "/etc/metalk8s/pki/salt-bootstrap", **annotations,
    }  # fmt: skip
    labels = {"metalk8s.scality.com/version": "134.0.0", "kubernetes.io/hostname": name}
    labels |= dict.fromkeys(roles.format_label_keys(node_roles), "")
    status = {
        **READY,
        "nodeInfo": {"kubeletVersion": "v1"},
        "addresses": [{"type": "InternalIP", "address": f"192.0.2.{number}"}],
    }
    return {
        "metadata": {
            "name": name,
            "uid": f"u-{name}",
            "labels": labels,
            "annotations": {f"{S}{key}": value for key, value in ssh.items()},
        },
        "spec": {},
        "status": status if deployed else {},
    }


def described(*nodes: dict[str, Any], version: str = "", **owned: OwnedFields) -> GeneratedPillar:
    by_name = {item["metadata"]["name"]: item for item in nodes}
    return describe_nodes(by_name, owned, TERMS, version)


def entry(node_obj: dict[str, Any], **owned: OwnedFields) -> dict[str, Any]:
    description = described(node_obj, version="134.0.0", **owned)
    assert description.undescribed == {}
    return dict(description.pillar["nodes"][node_obj["metadata"]["name"]])


def planned(
    found: GeneratedPillar, nodes: list[dict[str, Any]], owned: dict[str, OwnedFields], version: str
) -> Plan:
    """Return the plan of the printed text, read as Salt reads a pillar file."""
    SCHEMA.validate(found.pillar)
    text = yaml.safe_dump({"metalk8s_expand": found.pillar}, sort_keys=False)
    read = salt.utils.yaml.safe_load(text)
    declared = settings.parse(read["metalk8s_expand"])
    complete = {
        name: item if item.version else dataclasses.replace(item, version=version)
        for name, item in declared.nodes.items()
    }
    by_name = {item["metadata"]["name"]: item for item in nodes}
    conditions = {name: NodeDiagnosis() for name in by_name}
    return build_plan(
        dataclasses.replace(declared, nodes=complete), by_name, None, conditions, owned
    )


WORDS = st.sampled_from(["true", "no", "010", "1.10", "1_0", "1e3", "2026-01-31", "ssd", ""])
NAMES = st.sampled_from(["w-1", "1e3", "010", "no", "on", "2026-01-31", "cp-1.example.com", "22"])
LABELS = st.dictionaries(
    st.sampled_from(["example.com/disk", "example.com/monitoring", "topology.kubernetes.io/zone",
                     "no", "010", "node.kubernetes.io/instance-type", "beta.kubernetes.io/os"]),
    WORDS, max_size=4,
)  # fmt: skip
TAINTS = st.lists(
    st.builds(
        lambda key, effect, value: {"key": key, "effect": effect, **({"value": value} if value else {})},
        st.sampled_from([*roles.format_label_keys(roles.DECLARABLE), "example.com/only", "010",
                         "node.kubernetes.io/unreachable"]),
        st.sampled_from(roles.EFFECTS), WORDS,
    ),
    max_size=3, unique_by=lambda taint: (taint["key"], taint["effect"]),
)  # fmt: skip
ROLES = st.sampled_from(
    [profile.roles for profile in PROFILES.values()] + [("etcd",), ("etcd", "infra"), ("infra", "node")]
)  # fmt: skip
SSH = st.fixed_dictionaries(
    {},
    optional={
        "port": st.sampled_from(["22", "022", "2222", "18"]),
        "user": st.sampled_from(["root", "ops"]),
        "sudo": st.sampled_from(["true", "false", "yes", "no"]),
        "host": st.sampled_from(["host.example.com", "fd00:0::1"]),
        "key-path": st.just("/etc/metalk8s/pki/other"),
        "host-key": st.just(KEY),
    },
)


@st.composite
def clusters(draw: st.DrawFn) -> tuple[list[dict[str, Any]], dict[str, OwnedFields]]:
    """Return Nodes that a declaration can describe, and what registrations set on them."""
    nodes, owned = [], {}
    for number, name in enumerate(draw(st.lists(NAMES, unique=True, max_size=4)), 1):
        node_obj = node(name, draw(ROLES), number, draw(st.booleans()), host=f"192.0.2.{number}")
        metadata = node_obj["metadata"]
        for key, value in draw(SSH).items():
            # The SSH host of each node is its own, and is its address before its deployment.
            text = f"{name}.{value}" if value == "host.example.com" else value
            if key != "host" or (node_obj["status"] and (text != value or number == 1)):
                metadata["annotations"][f"{S}{key}"] = text
        for key in draw(st.sets(st.sampled_from(["port", "user", "sudo"]))):
            metadata["annotations"].pop(f"{S}{key}", None)
        version = draw(st.sampled_from(["134.0.0", "1.10", "2", "134.0.0-dev"]))
        metadata["labels"] = {**draw(LABELS), **metadata["labels"], manifest.VERSION_LABEL: version}
        node_obj["spec"]["taints"] = draw(TAINTS)
        if draw(st.booleans()):
            identities = [(taint["key"], taint["effect"]) for taint in node_obj["spec"]["taints"]]
            kept = [one for one in identities if not one[0].startswith("node.kubernetes.io/")]
            labels = set(draw(st.lists(st.sampled_from(["example.com/disk", "no", "gone"]))))
            owned[name] = OwnedFields(frozenset(labels), frozenset(kept), metadata["uid"])
        nodes.append(node_obj)
    return nodes, owned


@given(clusters(), st.sampled_from(["", "134.0.0"]))
@pytest.mark.heavy
def test_plan_of_described_nodes_has_no_difference(
    cluster: tuple[list[dict[str, Any]], dict[str, OwnedFields]], version: str
) -> None:
    nodes, owned = cluster
    before = copy.deepcopy(nodes)
    description = described(*nodes, version=version, **owned)
    assert (description.undescribed, nodes) == ({}, before)
    plan = planned(description, nodes, owned, version)
    deployed = [item["metadata"]["name"] for item in nodes if item["status"]]
    assert list(plan.unchanged) == [
        name for name in description.pillar["nodes"] if name in deployed
    ]
    for item in plan.nodes:
        assert (item.changes, item.blocker) == ((), None)
        assert [step.name for step in item.steps if step.step.changes] == ["deploy"]


@pytest.mark.parametrize("profile", TERMS.profiles.values(), ids=TERMS.profiles)
def test_profile_is_found_again(profile: Profile) -> None:
    node_obj = node(node_roles=profile.roles)
    node_obj["metadata"]["labels"] |= profile.labels
    node_obj["spec"]["taints"] = [taint.as_dict() for taint in profile.taints]
    assert entry(node_obj) == {"profile": profile.name, "address": "192.0.2.1"}
    assert ("profiles" in described(node_obj).pillar) == (profile.name in OWN)


def test_entry_states_its_version_and_the_ssh_settings_that_are_not_built_in() -> None:
    ops = node(user="ops", sudo="true", port="2222")
    description = described(ops, node("w-2", number=2, host="w2.example.com"))
    common = {"profile": "worker", "version": "134.0.0"}
    assert description.pillar["nodes"] == {
        "w-1": {**common, "address": "192.0.2.1", "ssh": {"port": 2222, "user": "ops", "sudo": True}},
        "w-2": {**common, "address": "192.0.2.2", "ssh": {"host": "w2.example.com"}},
    }  # fmt: skip


def test_version_of_cluster_is_not_stated() -> None:
    """After an upgrade of the cluster, a stated version would be the old one."""
    behind = node("w-2", number=2)
    behind["metadata"]["labels"][manifest.VERSION_LABEL] = "133.0.0"
    description = described(node(), behind, version="134.0.0")
    assert [item.get("version") for item in description.pillar["nodes"].values()] == [
        None,
        "133.0.0",
    ]


def test_labels_of_kubelet_are_left_to_it_unless_registration_set_them() -> None:
    node_obj = node()
    write_labels(node_obj, "kubelet", {"node.kubernetes.io/instance-type": "big"})
    assert "labels" not in entry(node_obj)
    ours = {
        "w-1": OwnedFields(frozenset({"node.kubernetes.io/instance-type"}), frozenset(), "u-w-1")
    }
    assert entry(node_obj, **ours)["labels"] == {"node.kubernetes.io/instance-type": "big"}


def test_routine_labels_of_kubelet_are_not_named() -> None:
    node_obj = node()
    write_labels(node_obj, "kubelet", {"beta.kubernetes.io/os": "linux", "kubernetes.io/arch": "x"})
    assert ("labels" in entry(node_obj), described(node_obj).left_out) == (False, {})


@pytest.mark.parametrize(
    ("manager", "also_sets", "is_imported"),
    [
        ("kubectl", {}, True),
        ("kubectl-client-side-apply", {}, True),
        ("Mozilla", {}, True),
        ("metalk8s-expand", {}, True),
        ("Terraform", {"node-role.kubernetes.io/infra": ""}, True),
        ("Terraform", {}, False),
        ("manager", {}, False),
        ("manager", {"node-role.kubernetes.io/gpu": ""}, False),
        # An upgrade has the same manager as any agent in Python.
        ("OpenAPI-Generator", {manifest.VERSION_LABEL: "134.0.1"}, False),
        ("ancient-changes", {"node-role.kubernetes.io/infra": ""}, False),
    ],
)
def test_label_is_imported_or_named_by_its_manager(
    manager: str, also_sets: dict[str, str], is_imported: bool
) -> None:
    key = "node.kubernetes.io/pool"
    node_obj = node()
    write_labels(node_obj, manager, {key: "a", **also_sets})
    assert (key in entry(node_obj).get("labels", {})) == is_imported
    assert (f"label {key}" in described(node_obj).left_out.get("w-1", ())) != is_imported


def test_topology_that_metalk8s_sets_is_left_to_it_unless_operator_changed_it() -> None:
    node_obj = node()
    region, zone = "topology.kubernetes.io/region", "topology.kubernetes.io/zone"
    node_obj["metadata"]["labels"] |= {region: "default", zone: "default"}
    assert "labels" not in entry(node_obj)
    node_obj["metadata"]["labels"][zone] = "hall-2"
    assert entry(node_obj)["labels"] == {zone: "hall-2"}
    ours = {"w-1": OwnedFields(frozenset({region}), frozenset(), "u-w-1")}
    assert entry(node_obj, **ours)["labels"] == {region: "default", zone: "hall-2"}


def test_label_that_no_declaration_can_state_is_named_and_stays() -> None:
    node_obj = node()
    node_obj["metadata"]["labels"]["node-role.kubernetes.io/gpu"] = ""
    node_obj["spec"]["taints"] = [
        {"key": "node-role.kubernetes.io/bootstrap", "effect": "NoExecute"}
    ]
    description = described(node_obj)
    assert description.left_out == {
        "w-1": ("label node-role.kubernetes.io/gpu", "taint node-role.kubernetes.io/bootstrap:NoExecute")
    }  # fmt: skip
    assert planned(description, [node_obj], {}, "").unchanged == ("w-1",)


def changed(**parts: Any) -> dict[str, Any]:
    node_obj = node()
    for path, value in parts.items():
        section, _, key = path.partition("__")
        place = (
            node_obj["metadata"][section] if section in node_obj["metadata"] else node_obj[section]
        )
        key = {"version": manifest.VERSION_LABEL, "host": f"{S}host"}.get(key, key)
        if value is None:
            del place[key]
        else:
            place[key] = value
    return node_obj


@pytest.mark.parametrize(
    ("unfit", "words"),
    [
        (node("boot", ("bootstrap", "master", "etcd")), "it is the bootstrap node"),
        (node(node_roles=()), "it has no role"),
        (changed(labels__version=None), "kubectl label node w-1 metalk8s.scality.com/version="),
        (changed(annotations__host=None), "kubectl annotate node w-1"),
        (node(port="zero"), "is not a port"),
        (node(**{"key-path": "/srv/keys/salt-bootstrap"}), "outside the key directory"),
        (node(deployed=False, host="w1.example.com"), "w1.example.com"),
        (changed(status__addresses=[{"type": "InternalIP", "address": "127.0.0.1"}]), "127.0.0.1"),
        (changed(spec__taints=[{"key": "node-role.kubernetes.io/bootstrap", "effect": "NoSchedule"}]),
         "spec.taints[node-role.kubernetes.io/bootstrap:NoSchedule] is '' and would be None"),
        (changed(**{"annotations__metalk8s.scality.com/ssh-key-path": None}), "a registration would change it"),
        (node("localhost"), "is a reserved name"),
    ],
)  # fmt: skip
def test_node_that_cannot_be_described_is_named_with_reason(
    unfit: dict[str, Any], words: str
) -> None:
    description = described(unfit, node("w-9", number=9))
    assert words in str(description.undescribed[unfit["metadata"]["name"]])
    assert list(description.pillar["nodes"]) == ["w-9"]


def test_second_node_with_same_address_is_not_described() -> None:
    description = described(node(), node("w-2"))
    assert list(description.pillar["nodes"]) == ["w-1"]
    assert "w-1 already uses it" in str(description.undescribed["w-2"])


def test_cluster_without_nodes_has_empty_declaration() -> None:
    assert described().pillar == {"nodes": {}}
