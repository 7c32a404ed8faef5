"""Declared nodes and their Node objects: roles, manifests, health and heartbeats."""
