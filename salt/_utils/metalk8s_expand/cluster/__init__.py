"""Access to the running cluster, and the checks and changes that several features share.

Start at ``context``. Higher tiers get their clients from its ``ClusterContext``, and the operator's
settings from ``config``. A node exists in several places, and each has a package: ``nodes`` for its
Node, ``hosts`` for its machine and minion, and ``etcd`` for its member. ``health`` judges them
together, and ``snapshot`` holds the Nodes and members of one moment, as plain data.
"""
