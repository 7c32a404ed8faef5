"""Everything that depends on whose Salt states install a node.

A deployment is such a set of states: MetalK8s's own (``metalk8s``), or those that this project
ships for masters without MetalK8s (``standalone``). Only this tier imports these two packages.
Start at ``interface`` and ``resolver``. The other modules hold the interface's data types, and the
work that spans a whole cluster, whose nodes may use several saltenvs.

Minions import single modules from here, so no ``__init__`` imports anything.
"""
