"""Changes to MetalK8s's deployment that protect the running cluster."""
