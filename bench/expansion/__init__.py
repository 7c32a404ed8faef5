"""Measure whole expansions on lab hosts, and compare them with peers that reach the same state.

Set ``ROUNDS`` to the number of runs per scenario (default 3); the median is reported. Set ``WORKS``
to a comma-separated list of scenarios. These run on the imitation of MetalK8s:

* ``metalk8s``: ``expand`` of six nodes, with the restarts and downtime of controller managers;
* ``metalk8s-hand``: the same nodes by ``deploy_node``, one at a time;
* ``metalk8s-snapshot``: a snapshot of 1.5 GB, by this project and by etcdctl;
* ``metalk8s-member``: the longest gap between writes while that database gets a second member.
"""

from bench.expansion.measure import rows

__all__ = ["rows"]
