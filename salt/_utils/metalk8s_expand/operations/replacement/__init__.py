"""Replace a node: a removal and an expansion in one run, in the safe order."""
