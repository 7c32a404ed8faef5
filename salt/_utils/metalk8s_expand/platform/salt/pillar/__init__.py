"""The master's pillar.

Start at ``compilation``. It uses ``diagnosis`` and ``syntax`` to explain a file that does not
render, and ``merge`` to find files that render but lose data. In a large cluster, ``overlay`` gives
each orchestration a pillar that declares only its own node.
"""
