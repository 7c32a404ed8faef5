"""The preflight checks, which test whether a host is fit to become a node of the cluster.

Each check is a function of facts that were gathered beforehand, and does no I/O. Start at
``context``, which defines its input and its result. The checks are grouped in modules by subject,
and register through a decorator. docs/dev/extend.md explains how to add one.
"""

# Importing a module registers its checks.
from metalk8s_expand.operations.preflight.checks import (  # noqa: F401
    connectivity,
    firewall,
    identity,
    leftovers,
    network,
    resources,
    software,
    system,
)
