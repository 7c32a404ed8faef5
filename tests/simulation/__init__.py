"""A cluster in memory on which the real runner functions run. See docs/dev/develop.md.

Its machines are the source of truth: Nodes, members, minions, proxies and running Pods follow from
what runs on them. A copy of a host has only its minion. ``library.py`` supplies the library's
clients, and lists what else it replaces.

For the guarantees about workloads, a Pod waits for every node (``workloads.py``), and other
workloads move between nodes (``replica_sets.py``).
"""
