"""Add nodes to the cluster. Start with ``commands.expand``, which shows the phases in order."""
