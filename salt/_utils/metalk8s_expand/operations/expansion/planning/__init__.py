"""Work out what an expansion would do, without changing anything.

Start at ``preview``, which checks the cluster, gets a ``Plan`` from ``planner``, and decides
whether it may start. ``planner`` has ``node_diagnosis`` examine the deployed nodes, and ``builder``
give each node the steps that it has a reason to run. ``pending_work`` adds what follows those
steps, including what the journal says that earlier runs have left, and ``drains`` what
would be lost.

``schema`` is the plan's JSON form. ``render`` prints that.
"""
