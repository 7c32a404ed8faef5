"""Nodes as listed in the pillar, and their Node objects: roles, manifests, health, heartbeats.

Start at ``spec``, whose ``NodeSpec`` is a declared node. ``manifest`` turns it into a Node or a
patch, using ``roles`` and ``ssh_annotations``. In the other direction, ``presence`` derives what a
node is from all that the cluster knows about it, and ``health`` has single checks of it. The
verdict that combines them is in ``cluster/health/verification.py``.

Most modules are rules over objects that the caller has fetched. Only ``heartbeats`` and
``role_files`` make their own requests.
"""
