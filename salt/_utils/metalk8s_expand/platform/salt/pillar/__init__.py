"""The master's pillar."""
