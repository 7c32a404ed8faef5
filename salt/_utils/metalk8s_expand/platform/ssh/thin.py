"""Determine which Python versions can run the thin, the archive that salt-ssh sends to a host.

Salt itself accepts any Python 3 (``py3:3:0`` in the thin). However, the thin bundles the
master's copies of Salt and its libraries, which fail with a SyntaxError on a Python older than
their metadata allows. The contents differ between Salt versions, so we inspect the installed
one.

For an example of that failure, see https://github.com/saltstack/salt/issues/64272.
"""

from __future__ import annotations

from dataclasses import dataclass
from functools import cache

from metalk8s_expand.platform.salt.in_process.master import get_python_version
from metalk8s_expand.platform.salt.in_process.ssh import list_thin_requirements

Version = tuple[int, ...]


@dataclass(frozen=True)
class PythonRequirement:
    """The Python versions that one library in salt-ssh's thin archive supports."""

    name: str
    version: str
    # The library's ``Requires-Python`` specifier.
    requires: str

    def __str__(self) -> str:
        return f"{self.name} {self.version} ({self.requires})"


def find_unsupported_libraries(python: Version) -> list[PythonRequirement]:
    """Return the libraries in salt-ssh's thin archive that cannot run on this Python version."""
    if python[:2] >= get_python_version():
        return []
    from packaging.specifiers import SpecifierSet

    version = ".".join(map(str, python))
    return [
        requirement
        for requirement in read_python_requirements()
        if not SpecifierSet(requirement.requires).contains(version, prereleases=True)
    ]


def find_minimum_python() -> Version:
    """Return the oldest Python 3 version that all libraries in salt-ssh's thin archive support."""
    minors = range(get_python_version()[1] + 1)
    return next((3, minor) for minor in minors if not find_unsupported_libraries((3, minor, 99)))


@cache
def read_python_requirements() -> tuple[PythonRequirement, ...]:
    return tuple(PythonRequirement(*library) for library in list_thin_requirements())
