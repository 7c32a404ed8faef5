"""Minions without a master, which render the role states with the documented pillar."""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from functools import cache
from pathlib import Path
from typing import Any

import mock
from saltfactories.manager import FactoriesManager
from saltfactories.utils.functional import Loaders

from metalk8s_expand.cluster.context import ClusterContext
from metalk8s_expand.deployments.standalone import node_pillar, orchestration_data
from metalk8s_expand.deployments.standalone.host import fence, secret_files
from tests import extension, masters

ROOT = Path(__file__).resolve().parents[2]

IMAGES = [
    "etcd",
    "kube-apiserver",
    "kube-controller-manager",
    "kube-scheduler",
    "kube-proxy",
    "pause",
    "flannel",
    "busybox",
    "coredns",
]

ARCHIVES = ("salt-minion.tar", "node.tar", "client.tar")

CLUSTER = {
    "version": "2.0.0-dev",
    "bootstrap": {"name": "bootstrap", "address": "10.200.0.10", "roles": ["bootstrap", "master", "etcd", "infra"], "taints": ["infra"]},
    "networks": {"pod": "10.233.0.0/16", "service": "10.96.0.0/12", "dns": "10.96.0.10", "domain": "cluster.local"},
    "artifacts": {
        "url": "http://10.200.0.10:8080",
        "directory": "/srv/artifacts",
        "sha256": {**{f"images/{name}.tar": "0" * 64 for name in IMAGES}, **dict.fromkeys(ARCHIVES, "0" * 64)},
    },
    "images": {name: f"registry.example/{name}:1" for name in IMAGES},
}  # fmt: skip


def deployment(cluster: Any, name: str, described: Any) -> dict[str, Any]:
    """Return fake deployment data for a node. Other tests cover the real data."""
    roles = {
        "cp-1": ["metalk8s.roles.etcd", "metalk8s.roles.master"],
        "etcd-1": ["metalk8s.roles.etcd"],
    }
    archive = {"url": "http://10.200.0.10:8080/salt-minion.tar", "sha256": "0" * 64}
    return {
        "ca_server": "bootstrap",
        "roles": roles.get(name, []),
        "heartbeat": "2026-11-29T02:40:00.000000Z",
        "minion": {"archive": archive, "configuration": {"id": name, "master": "10.200.0.10"}},
    }


def renewal(cluster: Any, name: str | None = None) -> dict[str, Any]:
    """Return fake renewal targets: a single node, or a cluster of 32."""
    if name is not None:
        return {"ca_server": "bootstrap", "control_plane": [], "others": [name], "absent": []}
    others = [f"w-{number:02}" for number in range(30)]
    return {
        "ca_server": "bootstrap",
        "control_plane": ["bootstrap", "cp-1"],
        "others": others,
        "absent": ["w-98", "w-99"],
    }


# Like a role: states before and after the fence, and a second fence.
HOST = """
{%- from "metalk8s/roles/map.jinja" import fence with context %}
Come first in the file:
  test.succeed_with_changes

{{ fence("change this host") }}

Come last in the file:
  test.succeed_with_changes

{{ fence("start etcd", [{"test": "Come last in the file"}]) }}

Start etcd:
  test.succeed_with_changes:
    - require:
      - metalk8s_expand_fence: Check the fencing epoch to start etcd
"""

MEMBER = """
{%- for name in ("member_added", "member_promoted") %}
Have {{ name }}:
  metalk8s_expand_etcd.{{ name }}:
    - name: cp-1
    - address: 127.0.0.1
    - endpoints: []
    - epoch: {{ pillar.orchestrate.epoch }}
{%- endfor %}
"""

PILLAR = """
Show the pillar:
  test.nop:
    - pillar: {{ pillar | json }}
"""

Chunk = dict[str, Any]


class Site:
    """A directory with the file roots, the pillar and the fencing epoch file."""

    def __init__(
        self,
        factories: FactoriesManager,
        base: Path,
        cluster: Mapping[str, Any],
        declaration: Mapping[str, Any] | None,
    ) -> None:
        self.base = base
        self.epoch = base / "expand-epoch"
        self.minion = cache(self._minion)
        self._factories = factories
        (base / "srv" / "metalk8s").mkdir(parents=True)
        self.kubernetes = base / "kubernetes"
        (self.kubernetes / "pki" / "etcd").mkdir(parents=True)
        for name in node_pillar.CA_CERTIFICATE_PATHS.values():
            (self.kubernetes / name).write_text("a CERTIFICATE\n")
        for name in node_pillar.SHARED_SECRETS.values():
            (self.kubernetes / name).write_text("a PRIVATE KEY\n")
        for name in ("roles", "orchestrate"):
            (base / "srv" / "metalk8s" / name).symlink_to(extension.served(name))
        for name, text in (("host", HOST), ("pillar", PILLAR), ("member", MEMBER)):
            (base / "srv" / f"{name}.sls").write_text(text)
        directory = base / "pillar"
        directory.mkdir()
        top = {"base": {"*": ["cluster"], "bootstrap_master": ["metalk8s_expand"]}}
        (directory / "top.sls").write_text(json.dumps(top))
        self.describe(cluster)
        declared = directory / "metalk8s_expand.sls"
        if declaration is None:
            declared.symlink_to(ROOT / "pillar" / "metalk8s_expand.sls")
        else:
            declared.write_text("#!json\n" + json.dumps({"metalk8s_expand": declaration}))

    def describe(self, cluster: Mapping[str, Any]) -> None:
        """Write the description of the cluster into the pillar."""
        text = json.dumps({"metalk8s": {"cluster": cluster}})
        (self.base / "pillar" / "cluster.sls").write_text("#!json\n" + text)

    def options(self) -> dict[str, Any]:
        """Return the options of each minion."""
        api = {"master_id": "bootstrap_master", "kubeconfig": str(self.base / "absent")}
        return {
            "file_roots": {"base": [str(self.base / "srv")]},
            "pillar_roots": {"base": [str(self.base / "pillar")]},
            "ext_pillar": [{"metalk8s_expand": api}],
            "features": {"x509_v2": True},
            # A master option that is used when an orchestration is rendered.
            "worker_threads": 13,
        }

    def _minion(self, name: str) -> Loaders:
        """Return the loaders of a minion."""
        salt_minion = masters.minion(self._factories, self.base / name, name, **self.options())
        return masters.loaders(salt_minion)


@contextmanager
def documented(
    factories: FactoriesManager,
    base: Path,
    cluster: Mapping[str, Any] = CLUSTER,
    declaration: Mapping[str, Any] | None = None,
) -> Iterator[Site]:
    """Create a site. By default, it uses the declaration from the documentation."""
    site = Site(factories, base, cluster, declaration)
    read = secret_files.read_existing
    with (
        mock.patch.object(
            secret_files, "read_existing", lambda _, files: read(str(site.kubernetes), files)
        ),
        # The epoch file of this machine must not change.
        mock.patch.object(fence, "PATH", str(site.epoch)),
        mock.patch.object(ClusterContext, "from_opts"),
        mock.patch.object(orchestration_data, "build_deployment_data", deployment),
        mock.patch.object(orchestration_data, "build_renewal_data", renewal),
    ):
        yield site
