"""What a deployment implements, and the data that it returns. Start at ``deployment``."""
