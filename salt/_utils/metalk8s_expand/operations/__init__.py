"""What the commands do: one package for each feature."""
