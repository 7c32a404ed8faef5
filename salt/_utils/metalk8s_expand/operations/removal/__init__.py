"""Remove a node from the cluster. Start reading at ``remove_node`` in ``commands.py``."""
