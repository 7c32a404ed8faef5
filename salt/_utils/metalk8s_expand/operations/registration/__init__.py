"""Create and update Node objects from the pillar, and generate pillar data from existing Nodes.

To "register" a node is to create or update its Node object so that it matches its declaration.
"""
