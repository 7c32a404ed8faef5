"""Decide when each node may start."""
