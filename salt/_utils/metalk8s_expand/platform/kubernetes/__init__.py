"""Clients that the Salt master uses to call the Kubernetes API."""
