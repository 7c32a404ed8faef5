"""Remove a node from the cluster. Start reading at ``workflow.py`` and ``step_table.py``."""
