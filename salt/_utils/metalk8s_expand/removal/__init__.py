"""Remove a node from the cluster. ``commands.remove_node`` shows the order of a run."""
