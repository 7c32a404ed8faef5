"""Nodes as listed in the pillar, and their Node objects: roles, manifests, health, heartbeats."""
