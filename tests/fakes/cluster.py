"""A cluster in memory: its API server, its etcd and its Leases."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

from metalk8s_expand.cluster.context import ClusterContext
from metalk8s_expand.cluster.etcd import members as etcd_members
from metalk8s_expand.cluster.nodes import roles, ssh_annotations
from tests.fakes.etcd_members import FakeEtcd, voter
from tests.fakes.keys import FakeKeys
from tests.fakes.kube import FakeKube
from tests.fakes.leases import FakeLeases
from tests.fakes.minions import FakeMinions, live_minions
from tests.fakes.nodes import READY


@dataclass
class FakeCluster(ClusterContext):
    """A cluster with one etcd member, unless it gets another etcd or none. All minions answer."""

    opts: Mapping[str, Any]
    # Without field(), the inherited property would become the default.
    kube: FakeKube = field()
    etcd: FakeEtcd | None = field(default_factory=lambda: FakeEtcd(voter(1, name="boot")))
    shared: FakeLeases = field(default_factory=FakeLeases)
    salt: FakeMinions = field(default_factory=live_minions)
    _member_caches: list[list[etcd_members.Member]] = field(
        default_factory=list, init=False, compare=False
    )

    def connect_etcd(self, nodes: object = None) -> FakeEtcd | None:  # type: ignore[override]
        return self.etcd

    def minions(self, resends: bool = True) -> FakeMinions:  # type: ignore[override]
        """Return the minions of the master."""
        return self.salt

    def keys(self) -> FakeKeys:  # type: ignore[override]
        """Return the keys that the master knows."""
        return self.salt.keys

    def leases(self) -> FakeLeases:
        """Return the Leases that all calls on this cluster share."""
        return self.shared

    def deployed(self, name: str) -> None:
        """Make a Node Ready, and a node with the etcd role a member."""
        found = self.kube.nodes_by_name[name]
        found["status"] = {**READY, "nodeInfo": {"kubeletVersion": "v1"}}
        if (
            self.etcd is not None
            and roles.format_label_key(roles.ETCD) in found["metadata"]["labels"]
        ):
            self.kube.put_static_pods(name, "etcd")
            address = found["metadata"]["annotations"][ssh_annotations.HOST]
            urls = (etcd_members.format_peer_url(address),)
            self.etcd.put(voter(len(self.etcd.listed) + 1, name=name, peer_urls=urls))
