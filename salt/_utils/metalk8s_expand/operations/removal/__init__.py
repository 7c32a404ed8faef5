"""Remove nodes from the cluster. Start at ``workflow`` and ``steps``.

``workflow`` gets a plan from ``planning``, and ``scheduler`` takes each node through its steps,
which use ``drain``, ``etcd_steps`` and ``host_reset``. A drain can outlast the facts behind the
plan, so ``safety_checks`` repeats its checks before each destructive step. Finally, ``cleanup``
updates the rest of the cluster.

``operation`` has the state that the steps share: a ``Batch`` for the run, and a ``Removal`` for
each node.
"""
