"""Node certificates: where they are, when they expire, and how they are signed."""
