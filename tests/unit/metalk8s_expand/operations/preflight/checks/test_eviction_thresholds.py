"""A disk with enough megabytes still fails if the kubelet would report DiskPressure."""

from dataclasses import replace

import pytest

from metalk8s_expand.deployments.metalk8s.host_profile import PROFILE, parse_host_requirements
from tests.unit.metalk8s_expand.operations.preflight.checks import hosts
from tests.unit.metalk8s_expand.operations.preflight.checks.hosts import CONTAINERD, ETCD, KUBELET

PRESSURE = [("disk-pressure", hosts.E)]


def disk(path, **changes):
    return hosts.directory_with(path, **{"mount": path, "size_mb": 100_000, **changes})


def list_codes(facts, cluster=hosts.CLUSTER):
    found = hosts.run_checks(
        hosts.host({"system": hosts.ROCKY["system"], **facts}, cluster=cluster)
    )
    return [(each.code, each.severity) for each in found]


@pytest.mark.parametrize(
    ("facts", "expected"),
    [
        (disk(KUBELET, free_mb=9_999), PRESSURE),
        (disk(KUBELET, free_mb=10_000), []),
        (disk(CONTAINERD, free_mb=14_999), PRESSURE),
        (disk(CONTAINERD, free_mb=15_000), []),
        (disk(KUBELET, free_inodes=174_999), PRESSURE),
        (disk(CONTAINERD, free_inodes=174_999), PRESSURE),
        (disk(KUBELET, inodes=0, free_inodes=None), []),
        (disk(ETCD, free_mb=6_000), []),
        (disk(KUBELET, free_mb=4_000), [("disk", hosts.E)]),
    ],
)
def test_defaults_of_the_kubelet(facts, expected):
    assert list_codes(facts) == expected


@pytest.mark.parametrize(("minion_id", "expected"), [(None, PRESSURE), (hosts.NAME, [])])
def test_software_counts_until_it_is_installed(minion_id, expected):
    facts = disk(CONTAINERD, mount="/", free_mb=15_100)

    assert list_codes({**facts, "minion_id": minion_id}) == expected


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        ({"evictionHard": {"nodefs.available": "5%"}}, []),
        ({"evictionHard": {"nodefs.available": "6.5%"}}, PRESSURE),
        ({"evictionHard": {"nodefs.available": "7Gi"}}, PRESSURE),
        ({"evictionHard": {"nodefs.available": "100%"}}, []),
        ({"evictionHard": {"nodefs.available": ["much"]}}, []),
        ({"evictionHard": {"memory.available": "1Gi"}}, []),
        ({"evictionHard": {"memory.available": "1Gi"}, "mergeDefaultEvictionSettings": True}, PRESSURE),
        ({"evictionHard": {}, "evictionSoft": {"nodefs.available": "20%"}}, PRESSURE),
    ],
)  # fmt: skip
def test_thresholds_in_the_pillar(options, expected):
    facts = disk(KUBELET, free_mb=6_000)
    configured = parse_host_requirements({}, {"kubelet": {"config": options}}).kubelet_options
    profile = replace(PROFILE, requirements=replace(hosts.LISTS, kubelet_options=configured))

    assert list_codes(facts, replace(hosts.CLUSTER, kubelet_options=options)) == expected
    assert list_codes(facts, replace(hosts.METALK8S, profiles={"2.0": profile})) == expected
