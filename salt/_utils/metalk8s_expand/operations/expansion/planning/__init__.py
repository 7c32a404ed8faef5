"""Work out what an expansion would do, without changing anything.

Start at ``preview``, which checks the cluster, gets a ``plan`` from ``planner``, and applies the
``refusals``. ``planner`` has ``node_diagnosis`` examine the deployed nodes, and ``builder`` give
each node the steps that it has a reason to run. ``pending_work`` adds what follows those steps,
including what earlier runs have left.
"""
