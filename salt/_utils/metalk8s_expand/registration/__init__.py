"""Create and update Node objects from the declaration, and describe existing ones."""
