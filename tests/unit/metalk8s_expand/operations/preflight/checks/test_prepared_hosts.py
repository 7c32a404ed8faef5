"""A prepared host is checked like a new one, except for what its preparation has installed."""

from __future__ import annotations

from dataclasses import replace

import pytest

from metalk8s_expand.cluster.config.preflight import Thresholds
from metalk8s_expand.cluster.nodes.presence import Preparation
from metalk8s_expand.deployments.metalk8s.host_profile import PROFILE
from metalk8s_expand.operations.preflight.checks.leftovers import MINION_KEY
from metalk8s_expand.operations.preflight.facts_request import build_request
from metalk8s_expand.platform.salt.fingerprint import compute_fingerprint
from tests.unit.metalk8s_expand.operations.preflight.checks import hosts

PREPARATION = Preparation("2.0", hosts.node().roles, hosts.ADDRESS, is_complete=True)
RUNNING = {"active": True, "enabled": True}
INSTALLED = {
    "system": hosts.ROCKY["system"],
    "minion_id": hosts.NAME,
    "leftovers": [MINION_KEY],
    "services|containerd": RUNNING,
}
both_deployments = pytest.mark.parametrize("cluster", [hosts.CLUSTER, hosts.METALK8S])


def run_checks(cluster, changes, name=hosts.NAME, dnf=None, **preparation):
    cluster = replace(cluster, preparations={name: replace(PREPARATION, **preparation)})
    return hosts.run_checks(hosts.host({**INSTALLED, **changes}, cluster=cluster, dnf=dnf))


@both_deployments
@pytest.mark.parametrize("is_complete", [True, False])
def test_preparation_causes_no_finding(cluster, is_complete):
    assert run_checks(cluster, {}, is_complete=is_complete) == []


@pytest.mark.parametrize(("version", "checks"), [("2.0", []), ("1.0", ["disk"])])
def test_space_for_images_is_only_required_until_they_are_pulled(version, checks):
    space = hosts.directory_with(hosts.CONTAINERD, free_mb=3_000)
    assert [each.check for each in run_checks(hosts.METALK8S, space, version=version)] == checks


@pytest.mark.parametrize("gap", [{"version": "1.0"}, {"is_complete": False}])
def test_packages_of_an_earlier_release_are_no_conflict(gap):
    requirements = replace(hosts.LISTS, packages={"containerd": (), "runc": ()})
    cluster = replace(hosts.METALK8S, profiles={"2.0": replace(PROFILE, requirements=requirements)})
    assert run_checks(cluster, {"packages": ["containerd", "runc"]}, **gap) == []


def test_own_packages_pass_without_the_saltenvs_list():
    cluster = replace(hosts.METALK8S, profiles={"2.0": PROFILE})
    findings = run_checks(cluster, {"packages": ["containerd.io", "kubelet"]})
    assert [finding.code for finding in findings] == ["os"]


@both_deployments
@pytest.mark.parametrize(
    ("check", "fault"),
    [
        ("leftovers", {"leftovers": [MINION_KEY, "/var/lib/etcd/member"]}),
        ("packages", {"packages": ["docker"]}),
        ("ports", {"ports": [6443], "listeners": [["0.0.0.0", 6443, "haproxy"]]}),
        ("services", {"services|firewalld": RUNNING}),
        ("disk", hosts.directory_with(hosts.CONTAINERD, free_mb=2_000)),
    ],
)
def test_later_fault_is_an_error(cluster, check, fault):
    assert [(each.check, each.severity) for each in run_checks(cluster, fault)] == [
        (check, hosts.E)
    ]


@pytest.mark.parametrize(
    ("dnf", "severity"), [(hosts.EXCLUDED, hosts.W), (hosts.UNAVAILABLE, hosts.E)]
)
def test_repositories_are_required_to_prepare_it_for_another_version(dnf, severity):
    [finding] = run_checks(hosts.METALK8S, {}, dnf=dnf, version="1.0")
    assert finding.severity == severity


def test_it_listens_for_the_etcd_members():
    cluster = replace(hosts.CLUSTER, preparations={hosts.NAME: PREPARATION})
    assert build_request(hosts.node(), cluster, Thresholds())["adds_etcd"]


def test_renamed_host_is_removed_under_its_old_name():
    [finding] = run_checks(hosts.METALK8S, {"minion_id": "old"}, name="old")
    assert finding.as_dict()["commands"] == ["salt-run metalk8s_expand.remove_node old"]


def test_reinstalled_host_does_not_pass_as_prepared():
    cluster = replace(hosts.METALK8S, keys={hosts.NAME: "aa:bb"})
    [finding] = run_checks(cluster, {"minion_id": None, "leftovers": []})
    assert finding.code == "stale-node-name-taken"


@both_deployments
@pytest.mark.parametrize("keys", [{}, {hosts.NAME: compute_fingerprint(hosts.MINION_KEY)}])
def test_host_that_trusts_the_lost_master_must_forget_it(cluster, keys):
    """MetalK8s's restore accepts every pending key, but reconfigures only hosts with a Node."""
    cluster = replace(cluster, keys=keys, master_key="of:the:new:master")
    facts = {**INSTALLED, "minion_key": hosts.MINION_KEY, "master_key": hosts.MASTER_KEY}

    findings = hosts.run_checks(hosts.host(facts, cluster=cluster))

    [finding] = [each for each in findings if each.code == "leftovers-files"]
    assert finding.severity == hosts.E
    assert "minion_master.pub" in finding.as_dict()["commands"][0]
    assert hosts.run_checks(hosts.host({**facts, "master_key": None}, cluster=cluster)) == []
