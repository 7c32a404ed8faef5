"""The preflight checks. Each is a function of the host facts and does no I/O."""

# Importing a module registers its checks.
from metalk8s_expand.preflight.checks import (  # noqa: F401
    connectivity,
    firewall,
    identity,
    leftovers,
    links,
    network,
    repositories,
    resources,
    software,
    system,
)
