"""Read the operator's settings and the cluster's own configuration.

The settings and the node list under the pillar key ``metalk8s_expand`` are called the declaration.
Start at ``settings.KEYS``, which describes each key once, for the parser, the JSON schema and the
reference. ``sources`` reads the declaration from the master, and ``cluster_values`` fills its gaps
from the cluster's configuration. A command then picks its nodes with its ``arguments``.
"""
