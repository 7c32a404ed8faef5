"""Work out what an expansion would do, without changing anything."""
