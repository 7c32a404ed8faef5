"""Tests of the declaration that the cluster's own values complete."""

from __future__ import annotations

from typing import Any

import pytest

from metalk8s_expand.cluster.config import cluster_values, settings
from metalk8s_expand.cluster.config.cluster_values import ClusterConfiguration, SourcedValue
from metalk8s_expand.cluster.config.settings import (
    complete_settings,
    find_contradictions,
    list_declared_values,
)
from metalk8s_expand.platform.errors import SettingsError

FILE = "/etc/metalk8s/bootstrap.yaml"
KNOWN = ClusterConfiguration(
    {
        cluster_values.POD: SourcedValue(("10.233.0.0/16",), FILE),
        cluster_values.SERVICE: SourcedValue(("10.96.0.0/12",), FILE),
    }
)
ANNOTATION = SourcedValue(("134.0.1",), "annotation of kube-system")


def declared(**more: Any) -> settings.Settings:
    """Return a declaration that has names, profiles and addresses only, and these keys."""
    nodes = {
        "cp-1": {"profile": "control-plane", "address": "10.200.0.11"},
        "w-1": {"profile": "worker", "address": "10.200.0.14", "version": "133.0.0"},
    }
    return settings.parse({"nodes": nodes, **more})


def not_asked() -> SourcedValue | None:
    raise AssertionError("the cluster was asked for its version")


def test_names_profiles_and_addresses_suffice() -> None:
    completed = complete_settings(declared(), KNOWN, lambda: ANNOTATION)
    assert completed.nodes["cp-1"].version == "134.0.1"
    assert (completed.pod_cidr, completed.service_cidr) == ("10.233.0.0/16", "10.96.0.0/12")


def test_version_of_operator_precedes_that_of_cluster() -> None:
    completed = complete_settings(declared(), KNOWN, lambda: ANNOTATION)
    assert completed.nodes["w-1"].version == "133.0.0"
    completed = complete_settings(declared(defaults={"version": "2.0"}), KNOWN, not_asked)
    assert completed.nodes["cp-1"].version == "2.0"


def test_node_declared_by_arguments_has_version_of_cluster() -> None:
    completed = complete_settings(declared(), KNOWN, lambda: ANNOTATION)
    arguments = {"profile": "worker", "address": "10.200.0.19"}
    assert settings.with_node(completed, "w-9", arguments).node("w-9").version == "134.0.1"


def test_node_declared_by_arguments_in_network_of_cluster_is_rejected() -> None:
    completed = complete_settings(declared(), KNOWN, lambda: ANNOTATION)
    with pytest.raises(SettingsError, match="is inside the Pod network"):
        settings.with_node(completed, "w-9", {"profile": "worker", "address": "10.233.1.1"}).node(
            "w-9"
        )


def test_version_falls_back_to_the_pillar() -> None:
    known = KNOWN.with_value(cluster_values.VERSION, SourcedValue(("133.0.0",), "the pillar"))
    assert complete_settings(declared(), known, lambda: None).nodes["cp-1"].version == "133.0.0"
    completed = complete_settings(declared(), known, lambda: ANNOTATION)
    assert completed.nodes["cp-1"].version == "134.0.1"


def test_missing_version_is_rejected_for_each_node() -> None:
    with pytest.raises(SettingsError) as error:
        complete_settings(declared(), KNOWN, lambda: None)
    assert [str(problem) for problem in error.value.problems] == [
        "metalk8s_expand:nodes:cp-1:version: is missing (found None); set it here or in"
        " metalk8s_expand:defaults:version: the cluster reports no version"
    ]


def test_node_declared_by_arguments_without_any_version_is_rejected() -> None:
    plain = settings.parse({"nodes": {}})
    with pytest.raises(SettingsError, match="add_node:w-9:version: is missing"):
        settings.with_node(plain, "w-9", {"profile": "worker", "address": "10.200.0.19"}).node(
            "w-9"
        )


def test_contradiction_names_key_both_values_and_sources() -> None:
    networks = {"pod_cidr": "10.1.0.0/16", "service_cidr": "10.2.0.0/16"}
    with pytest.raises(SettingsError) as error:
        complete_settings(declared(networks=networks), KNOWN, not_asked)
    remedy = "remove the key, or correct it"
    assert [str(problem) for problem in error.value.problems] == [
        "metalk8s_expand:networks:pod_cidr: is not the Pod network of the cluster, which is"
        f" 10.233.0.0/16, from {FILE} (found '10.1.0.0/16'); {remedy}",
        "metalk8s_expand:networks:service_cidr: is not the Service network of the cluster, which is"
        f" 10.96.0.0/12, from {FILE} (found '10.2.0.0/16'); {remedy}",
    ]
    assert error.value.retcode == 2


def test_declared_network_is_kept_if_the_cluster_reports_none() -> None:
    declaration = declared(networks={"pod_cidr": "10.1.0.0/16"})
    filled = complete_settings(declaration, ClusterConfiguration(), lambda: ANNOTATION)
    assert (filled.pod_cidr, filled.service_cidr) == ("10.1.0.0/16", None)


def test_same_network_is_no_contradiction() -> None:
    declaration = declared(networks={"pod_cidr": "10.233.0.0/16"})
    assert list(find_contradictions(declaration, KNOWN)) == []


def test_address_inside_network_of_cluster_is_rejected() -> None:
    nodes = {"w-1": {"profile": "worker", "address": "10.96.0.7"}}
    with pytest.raises(SettingsError, match="nodes:w-1:address: is inside the Service network"):
        complete_settings(declared(nodes=nodes), KNOWN, lambda: ANNOTATION)


def test_values_of_operator_have_their_keys_as_source() -> None:
    declaration = declared(networks={"pod_cidr": "10.1.0.0/16"}, defaults={"version": "2.0"})
    assert [str(value) for value in list_declared_values(declaration).values.values()] == [
        "10.1.0.0/16, from metalk8s_expand:networks:pod_cidr",
        "2.0, from metalk8s_expand:defaults:version",
    ]
    assert list_declared_values(declared()).values == {}
