"""The cluster and the hooks that the examples of a removal share."""

from __future__ import annotations

from dataclasses import replace
from functools import partial

import mock

from metalk8s_expand.operations.removal import scheduler
from tests.fakes.pods import pod
from tests.simulation.cluster import STANDALONE, Cluster

ADDRESSES = {"cp-1": "192.0.2.1", "boot": "192.0.2.2", "cp-2": "192.0.2.3", "w-1": "192.0.2.4"}


def create_cluster(directory, deployment=STANDALONE):
    """Return three control-plane nodes, of which cp-1 leads etcd, and w-1 with two Pods.

    Only cp-1 and w-1 are declared. The ID of a member is the last number of its address.
    """
    cluster = Cluster(directory, deployment, ADDRESSES)
    cluster.controllers.creates_daemon_set_pods = False
    cluster.install("cp-1", "master", "etcd")
    cluster.install("cp-2", "master", "etcd")
    cluster.install("w-1", "node")
    cluster.declare("cp-1", "w-1")
    cluster.etcd.listed = dict(sorted(cluster.etcd.listed.items()))
    cluster.etcd.led_by = 1
    cluster.kube.put_pod(pod("web"), "w-1")
    cluster.kube.put_pod(pod("ds", "DaemonSet"), "w-1")
    return cluster


def confirm(cluster, name, operator, **arguments):
    """Remove a node with ``confirm=True``, as an operator with ``salt-run``."""
    cluster.operator = operator
    cluster.opts.update({"__cli": "salt-run", "output": "json"})
    return cluster.remove(name, confirm=True, **arguments)


def assert_one_snapshot_came_first(cluster):
    kinds = [event.kind for event in cluster.events]
    assert kinds.count("snapshot") == 1
    assert not {"api server stopped", "voter removed"} & set(kinds[: kinds.index("snapshot")])


def wrap_step(name, wrapper):
    """Return a patch that replaces a removal step with ``wrapper(run_step, removal)``."""
    steps = [
        replace(step, run=partial(wrapper, step.run)) if step.name == name else step
        for step in scheduler.REMOVAL_STEPS
    ]
    return mock.patch.object(scheduler, "REMOVAL_STEPS", steps)
