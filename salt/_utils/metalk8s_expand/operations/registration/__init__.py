"""Create and update Node objects from the pillar, and generate pillar data from existing Nodes.

The "declaration" is the list of nodes under the pillar key ``metalk8s_expand``. To "register" a
node is to create or update its Node object so that it matches its entry in that list.
"""
