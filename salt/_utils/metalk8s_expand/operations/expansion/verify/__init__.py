"""Check that the new nodes and the cluster work.

Start at ``node_verification``, which is the ``verify`` step. It ends with the Pod test, through
``pod_verification``. ``final_checks`` examines the whole cluster at the end of the run.
"""
