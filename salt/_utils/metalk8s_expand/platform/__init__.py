"""Clients for Kubernetes, Salt and SSH, and shared basics: errors, clocks, parsing and output.

The clients only talk to these systems. Higher tiers decide what to change in the cluster.
"""
