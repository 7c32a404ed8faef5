"""Take a node out of MetalK8s's registry before it is drained."""
