"""Remove nodes from the cluster. Start at ``workflow`` and ``steps``.

``workflow`` gets a plan from ``planning``, and ``scheduler`` takes each node through its steps,
which use ``drain``, ``etcd_steps`` and ``host_reset``, and share the state in ``operation``. A
drain can outlast the facts behind the plan, so ``safety_checks`` repeats its checks before each
destructive step. Finally, ``cleanup`` updates the cluster, and ``notes`` says what is left to do.
"""
