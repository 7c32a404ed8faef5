"""Which Pythons can run what salt-ssh sends to a host: asked of the installed Salt, as every
version sends something else.

Salt's own check is for Python 3 of any age (``py3:3:0`` in its thin), but the thin carries Salt and
the libraries of the master, and each of these says in its metadata which Python it needs. An older
one fails there with a SyntaxError.
"""

from __future__ import annotations

import sys
from dataclasses import dataclass
from functools import cache
from pathlib import Path

Version = tuple[int, ...]


@dataclass(frozen=True)
class Demand:
    """One library of the thin, its version, and its ``Requires-Python``."""

    name: str
    version: str
    requires: str

    def __str__(self) -> str:
        return f"{self.name} {self.version} ({self.requires})"


def find_unsupported_libraries(python: Version) -> list[Demand]:
    """The libraries of the thin that cannot run on a host's Python; empty for one as new as the
    master's.
    """
    if python[:2] >= sys.version_info[:2]:
        return []
    from packaging.specifiers import SpecifierSet

    version = ".".join(map(str, python))
    return [
        demand
        for demand in demands()
        if not SpecifierSet(demand.requires).contains(version, prereleases=True)
    ]


def find_minimum_python() -> Version:
    """The oldest Python 3 that runs everything."""
    minors = range(sys.version_info[1] + 1)
    return next((3, minor) for minor in minors if not find_unsupported_libraries((3, minor, 99)))


@cache
def demands() -> tuple[Demand, ...]:
    """What the thin of this master carries, as far as its metadata is there."""
    from importlib import metadata

    import salt.utils.thin

    distributions = metadata.packages_distributions()
    carried: set[str] = set()
    for top in salt.utils.thin.get_tops():
        package = Path(top[0] if isinstance(top, tuple) else top).stem
        carried.update(distributions.get(package, ()))
    return tuple(
        Demand(library["Name"], library["Version"], library["Requires-Python"])
        for library in map(metadata.metadata, sorted(carried))
        if "Requires-Python" in library
    )
