"""Clients of external systems: Kubernetes, etcd, Salt, SSH, and this host.

No other package talks to these systems. The code runs in the process of its caller.
"""
