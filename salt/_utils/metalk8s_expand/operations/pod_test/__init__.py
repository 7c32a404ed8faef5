"""Prove that Pods work on a node."""
