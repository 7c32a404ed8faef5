"""Replace a node: a removal and an expansion in one run, in the safe order.

Start at ``rules``, which tells the old node from the new one by what the cluster and the declared
host show, and chooses the order. ``planner`` plans both halves before either starts. If the old
node leaves first, the new one is planned from a snapshot without the old one, so that every check
of an expansion applies unchanged.

``workflow`` runs exactly those two plans. Planning again could refuse the second half, or add
changes that nobody has approved.
"""
