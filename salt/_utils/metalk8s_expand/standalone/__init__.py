"""The deployment for a Salt master without MetalK8s. No other package imports it."""
