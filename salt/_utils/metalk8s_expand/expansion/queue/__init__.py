"""Requests to add nodes that arrive as Salt events, and the worker that processes them."""
