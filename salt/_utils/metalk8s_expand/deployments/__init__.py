"""Everything that depends on whose Salt states install a node.

A deployment is such a set of states: MetalK8s's own (``metalk8s``), or those that this project
ships for masters without MetalK8s (``standalone``). Only this tier imports these two packages.
Higher tiers have two routes to them:

- ``resolver`` returns the ``Deployment`` of one version. Use it whenever the version is known.
  ``interface`` defines that class and its data, and ``detection`` tells the deployments apart.
- ``cluster_wide`` is for work that spans several saltenvs, or has none, such as a removal.

Minions import single modules from here, so no ``__init__`` imports anything.
"""
