"""Prove that Pods work on a node. Start at ``runner``."""
