"""Render and start orchestrations, and interpret their states and results."""
