"""Everything that knows how a node is installed."""
