"""Work out what a removal would do, without changing anything."""
