"""Add nodes to the cluster. Start at ``workflow``, which shows the phases in order.

It gets a plan from ``planning``, and runs the ``host_checks``. ``scheduling`` then takes each node
through its ``steps``, two of which have ``deploy`` run an orchestration. ``verify`` checks the
node, and ``cordons`` keeps workloads off it until then. A node that fails goes to ``rollback``.

After the last node, ``completion`` does the ``deferred`` work and has the whole cluster checked.
All of these share one ``Expansion``, from ``operation``, which holds the results so far.
"""
