"""Check that the new nodes and the cluster work."""
