"""Have the kubelet start the Pod network's monitor on a new node as soon as the network is up.

The monitor tolerates every taint, so the kubelet often tries to start it before the network Pod is
ready. After that failure, it waits 10 to 15 seconds, unless the Pod changes. See ``completeWork``
in https://github.com/kubernetes/kubernetes/blob/v1.34.3/pkg/kubelet/pod_workers.go.
"""

from __future__ import annotations

import logging

from metalk8s_expand.deployments.health import pod_network
from metalk8s_expand.platform.errors import ConflictError, UnreachableError
from metalk8s_expand.platform.kubernetes.metadata import format_micro_time, get_metadata, get_name
from metalk8s_expand.runs.context import RunContext

log = logging.getLogger(__name__)

RETRY_ANNOTATION = "metalk8s-expand.scality.com/retried-at"


def retry_now(run: RunContext, name: str) -> None:
    """Annotate the monitor's Pod on this node, if it has not started yet."""
    kube = run.cluster.kube
    patch = {"metadata": {"annotations": {RETRY_ANNOTATION: format_micro_time(run.clock.now())}}}
    try:
        for pod in filter(pod_network.is_pending_monitor, kube.list_cached_pods(name)):
            run.lock.check()
            namespace = get_metadata(pod)["namespace"]
            kube.merge_patch(f"/api/v1/namespaces/{namespace}/pods/{get_name(pod)}", patch)
    except (UnreachableError, ConflictError) as error:
        # This only saves time. The restricted role may not patch Pods.
        log.debug("cannot annotate the monitor's Pod on %s: %s", name, error.summary)
