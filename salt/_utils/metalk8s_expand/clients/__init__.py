"""Clients for Kubernetes, Salt, SSH and the local host. They contain no cluster policy."""
