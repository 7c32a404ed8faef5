"""What this extension knows about MetalK8s and its releases."""
