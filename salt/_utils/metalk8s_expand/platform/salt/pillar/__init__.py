"""The master's pillar: ``compilation`` reads it, and ``overlay`` reduces it for one job."""
