"""The snapshots of the standalone cluster that several files share."""

from __future__ import annotations

import json
from typing import Any

from tests.lab import writer
from tests.lab.hosts import kubectl, run_successfully
from tests.lab.snapshots import new_cluster, snapshot

# The other two declared hosts stay blank, so that the expansion has both kinds of host.
PREPARED_HOSTS = ("cp-1", "infra-1")
# The arguments of ``add_node`` for a host that the pillar does not declare.
SECOND_WORKER = ("worker-4", "profile=worker", "address=10.200.0.17")


@snapshot(new_cluster)
def prepared(cluster):
    run_successfully("prepare", ",".join(PREPARED_HOSTS))


@snapshot(prepared)
def expanded(cluster):
    """cp-1, cp-2, infra-1 and worker-1 are nodes. worker-2 to worker-4 are blank and undeclared."""
    run_successfully("expand", "probe=True")


@snapshot(expanded)
def two_workers(cluster):
    run_successfully("add_node", *SECOND_WORKER)


@snapshot(two_workers)
def worker_removed(cluster):
    """worker-1 is removed, so one Pod of the Deployment ``web`` is pending."""
    run_successfully("remove_node", "worker-1")
    kubectl("apply", "--filename=-", stdin=json.dumps(web(2)))


@snapshot(worker_removed)
def worker_added_again(cluster):
    run_successfully("add_node", "worker-1")
    kubectl("delete", "deployment/web")


def web(workers: int) -> dict[str, Any]:
    """Return a Deployment of one Pod on each worker, with local data that may be lost."""
    anti_affinity = {
        "labelSelector": {"matchLabels": {"app": "web"}},
        "topologyKey": "kubernetes.io/hostname",
    }
    container = {
        "name": "web", "image": writer.IMAGE, "command": ["sleep", "3600"], "imagePullPolicy": "IfNotPresent",
        "volumeMounts": [{"name": "scratch", "mountPath": "/scratch"}],
    }  # fmt: skip
    spec = {
        "affinity": {"podAntiAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": [anti_affinity]}},
        "terminationGracePeriodSeconds": 0, "containers": [container], "volumes": [{"name": "scratch", "emptyDir": {}}],
    }  # fmt: skip
    template = {"metadata": {"labels": {"app": "web"}}, "spec": spec}
    selector = {"matchLabels": {"app": "web"}}
    return {
        "apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": "web"},
        "spec": {"replicas": workers, "selector": selector, "template": template},
    }  # fmt: skip
