"""Reach and identify the cluster's hosts."""
