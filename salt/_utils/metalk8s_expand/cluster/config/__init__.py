"""Read the operator's settings and the cluster's own configuration.

The settings and the node list under the pillar key ``metalk8s_expand`` are called the declaration.
Start at ``sources``, which reads it from the master. ``settings`` parses it into ``Settings``, with
the help of ``node_entry``, and fills the gaps with what ``cluster_values`` finds in the cluster's
configuration. A command then picks its nodes with its ``arguments``.
"""
