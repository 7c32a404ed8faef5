"""Explain a failed download: what was requested, from which registry, and what to do."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass

from metalk8s_lab.errors import LabError


@dataclass(frozen=True)
class Registry:
    """A source of packages."""

    name: str
    # What the user can do if a download from this registry fails.
    hint: str


DEBIAN = Registry("Debian", "Check that apt-get update works; set http_proxy if you need a proxy.")
PYPI = Registry("PyPI", "Check that pip works; set PIP_INDEX_URL if you need a mirror.")
GO_PROXY = Registry("the Go module proxy", "Check your network; set GOPROXY if you need a mirror.")
CONDA_FORGE = Registry(
    "conda-forge",
    "Check your network; set CONDA_FORGE_MIRROR if you need a mirror, or provide the programs in"
    " KUBERNETES_BINARIES (see docs/lab.md).",
)


@contextmanager
def downloading(what: str, registry: Registry) -> Iterator[None]:
    """Add the download's name and the registry's hint to a ``LabError`` raised in the block."""
    try:
        yield
    except LabError as error:
        raise LabError(
            f"cannot get {what} from {registry.name}:\n{error}\n{registry.hint}\n"
            "Then run the same command again. It skips the steps that have finished."
        ) from error
