"""Create and update Node objects from the pillar, and generate pillar data from existing Nodes.

To "register" a node is to create or update its Node object so that it matches its declaration.
Start at ``node_registration``. It applies the patch from ``cluster/nodes/manifest.py`` unless
``blockers`` forbids that. ``ownership_record`` and ``ownership_store`` remember which labels and
taints it has set, so that it removes no others. ``description`` goes the other way.
"""
