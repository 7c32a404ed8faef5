"""Run a node's orchestrations, and watch over them."""
