"""Read the operator's settings and the cluster's own configuration.

The settings and the node list under the pillar key ``metalk8s_expand`` are called the declaration.
"""
