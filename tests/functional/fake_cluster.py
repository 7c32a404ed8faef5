"""Run the real ``salt-run`` and the real runner against a fake cluster stored in a file.

The fake replaces the Kubernetes API, etcd and the minions. Run this module in place of
``salt-run``.
"""

from __future__ import annotations

import json
import sys
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from metalk8s_expand.cluster.certificates import inspection as certificates_inspection
from metalk8s_expand.cluster.context import ClusterContext
from tests.fakes.cluster import FakeCluster
from tests.fakes.kube import FakeKube

COREDNS = {
    "metadata": {"name": "coredns"},
    "spec": {"replicas": 2},
    "status": {"availableReplicas": 2},
}


class FileKube(FakeKube):
    """A fake API that reads its Nodes from a file and writes them to it."""

    def __init__(self, path: Path) -> None:
        super().__init__(*json.loads(path.read_text()))
        self.path = path
        self.coredns = COREDNS

    def request(self, method: str, *arguments: Any, **options: Any) -> dict[str, Any] | None:
        response = super().request(method, *arguments, **options)
        if method != "GET":
            self.path.write_text(json.dumps(list(self.nodes_by_name.values())))
        return response


def install() -> None:
    """Replace the cluster context by the fake cluster; the kubeconfig path names its file."""

    def from_opts(opts: Mapping[str, Any]) -> ClusterContext:
        return FakeCluster(opts, FileKube(Path(opts["metalk8s_expand"]["kubeconfig"])))

    ClusterContext.from_opts = from_opts  # type: ignore[assignment,method-assign]
    certificates_inspection.inspect_master_certificate = lambda kubeconfig, context, clock: None


if __name__ == "__main__":
    from salt.scripts import salt_run

    # The runner only prompts for confirmation when it is called by salt-run.
    sys.argv[0] = "salt-run"
    install()
    salt_run()
