"""What a run prints and announces while it works."""
