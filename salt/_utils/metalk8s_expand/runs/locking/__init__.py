"""The cluster-wide lock, which allows one run at a time."""
