"""Add nodes to the cluster. Start with ``commands.expand``, which shows the phases of a run."""
