"""Check that the new nodes and the cluster work.

Start at ``node_verification``, which is the ``verify`` step. It waits for the node's health,
consults ``kubelet_version`` and ``bgp_startup``, and ends with the Pod test, through
``pod_verification``. ``early_test`` and ``monitor_start`` make the waits overlap. At the end of the
run, ``recovery`` waits for unhealthy nodes and restarted Pods, and ``final_checks`` examines the
whole cluster.
"""
