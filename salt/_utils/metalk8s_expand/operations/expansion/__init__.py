"""Add nodes to the cluster. Start with ``workflow``, which shows the phases in order."""
