"""Clients for Kubernetes, Salt, SSH and the local host.

They only talk to these systems. Other packages decide what to change in the cluster.
"""
