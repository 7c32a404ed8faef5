"""What the commands do: one package for each feature.

Start with ``expansion`` or ``removal``, which have the same layout. ``planning`` inspects the
cluster and changes nothing. ``steps`` has each step with the reason to run it. ``workflow`` takes
an open run and returns a result, so a run can contain several operations.

``preparation``, ``replacement`` and ``queue`` are built on those two. ``preflight``,
``registration`` and ``pod_test`` each serve both an expansion and a command outside a run.
``drain``, ``leadership`` and ``learners`` are steps that several operations share.
"""
