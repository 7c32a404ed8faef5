"""Replace a node: a removal and an expansion in one run, in the safe order.

``workflow`` shows the steps. ``rules`` tells the old node from the new one, and chooses the order.
``planner`` plans both halves before either starts, and the run follows exactly those two plans.
Planning again could refuse the second half, or add changes that nobody has approved.
"""
