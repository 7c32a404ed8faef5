"""Add nodes to the cluster. ``commands.expand`` shows the order of a run."""
