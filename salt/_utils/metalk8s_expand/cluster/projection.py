"""A view of the cluster as it will be after a node's removal, for planning what follows it."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, Any, cast

from metalk8s_expand.cluster.context import ClusterContext
from metalk8s_expand.cluster.etcd.client import Etcd
from metalk8s_expand.cluster.etcd.members import Member
from metalk8s_expand.platform.kubernetes.api import JsonObject
from metalk8s_expand.platform.kubernetes.client import NODES_PATH, Kube
from metalk8s_expand.platform.kubernetes.metadata import get_name
from metalk8s_expand.platform.kubernetes.types import NodeObject
from metalk8s_expand.platform.salt.keys import Keys
from metalk8s_expand.platform.salt.minions import Minions

if TYPE_CHECKING:
    from metalk8s_expand.platform.salt.salt_ssh import SaltSsh
    from metalk8s_expand.platform.salt.states.orchestrations import Orchestrations
    from metalk8s_expand.platform.ssh.client import SshClient


class ClusterWithoutNode(ClusterContext):
    """Hides one node's Node, Pods, etcd member and minion key. Use it only to read."""

    def __init__(
        self,
        cluster: ClusterContext,
        name: str,
        remaining_members: Sequence[Member],
        wiped_node: NodeObject | None,
    ) -> None:
        super().__init__(cluster.opts, _KubeWithoutNode(cluster.kube, name))
        self.files = cluster.files
        self.wiped_node = wiped_node
        self._cluster = cluster
        self.hidden_name: str = name
        self._etcd = _FixedMembers(remaining_members)

    @property
    def actual(self) -> ClusterContext:
        return self._cluster

    def connect_etcd(self, nodes: Sequence[NodeObject] | None = None) -> Etcd:
        return cast(Etcd, self._etcd)

    def keys(self) -> Keys:
        return cast(Keys, _KeysWithoutNode(self._cluster.keys(), self.hidden_name))

    def minions(self, resends: bool = True) -> Minions:
        return cast(Minions, _MinionsWithoutNode(self._cluster.minions(resends), self.hidden_name))

    def orchestrations(self, declared: int = 0) -> Orchestrations:
        return self._cluster.orchestrations(declared)

    def ssh(self) -> SshClient:
        return self._cluster.ssh()

    def salt_ssh(self) -> SaltSsh:
        return self._cluster.salt_ssh()


class _KubeWithoutNode(Kube):
    """Sends its requests through another client, and filters the responses."""

    def __init__(self, kube: Kube, name: str) -> None:
        self._kube = kube
        self._name = name

    def get_text(self, path: str) -> tuple[int, str]:
        return self._kube.get_text(path)

    def request_status(self, *args: Any, **kwargs: Any) -> tuple[int, str]:
        return self._kube.request_status(*args, **kwargs)

    def request(self, method: str, path: str, *args: Any, **kwargs: Any) -> JsonObject | None:
        if path == f"{NODES_PATH}/{self._name}":
            return None
        response = self._kube.request(method, path, *args, **kwargs)
        if not response or not response.get("items"):
            return response
        items = [item for item in response["items"] if not self._is_hidden(path, item)]
        return {**response, "items": items}

    def _is_hidden(self, path: str, item: Mapping[str, Any]) -> bool:
        if path == NODES_PATH:
            return get_name(item) == self._name
        return path.endswith("/pods") and (item.get("spec") or {}).get("nodeName") == self._name


class _FixedMembers:
    """Stands in for an etcd client. Each real query would wait for a dead member again."""

    def __init__(self, members: Sequence[Member]) -> None:
        self._members = members

    def members(self) -> list[Member]:
        return list(self._members)


class _KeysWithoutNode:
    def __init__(self, keys: Keys, name: str) -> None:
        self._keys = keys
        self._name = name

    def is_accepted(self, minion: str) -> bool:
        return minion != self._name and self._keys.is_accepted(minion)

    def public_keys(self, minions: Iterable[str]) -> dict[str, str]:
        return self._keys.public_keys(name for name in minions if name != self._name)


class _MinionsWithoutNode:
    def __init__(self, minions: Minions, name: str) -> None:
        self._minions = minions
        self._name = name

    def accepted(self, names: Iterable[str] | None = None) -> set[str]:
        return self._minions.accepted(names) - {self._name}

    def __getattr__(self, attribute: str) -> Any:
        return getattr(self._minions, attribute)
