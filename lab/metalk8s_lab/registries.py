"""Explain a failed download: what was requested, from which registry, and what to do."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass

from metalk8s_lab.errors import LabError
from metalk8s_lab.parallel import raise_if_interrupted


@dataclass(frozen=True)
class Registry:
    """A place that the lab downloads packages from, such as PyPI, for use in error messages."""

    name: str
    # What the user can do if this registry cannot be reached.
    hint: str


DEBIAN = Registry("Debian", "check that apt-get update works, or set http_proxy to a proxy")
PYPI = Registry("PyPI", "check that pip works, or set PIP_INDEX_URL to a mirror")
GO_PROXY = Registry("the Go module proxy", "restore the connection, or set GOPROXY to a mirror")
CONDA_FORGE = Registry(
    "conda-forge",
    "restore the connection, set CONDA_FORGE_MIRROR to a mirror, or provide the programs in"
    " KUBERNETES_BINARIES (see docs/dev/lab.md)",
)


@contextmanager
def explain_download_errors(description: str, registry: Registry) -> Iterator[None]:
    """Add the download's description and the registry's hint to any ``LabError`` in the block."""
    raise_if_interrupted()
    try:
        yield
    except LabError as error:
        raise LabError(
            f"cannot get {description} from {registry.name}:\n{error}\n"
            f"If this is a network problem, {registry.hint}.\n"
            "Then run the same command again. It skips the steps that have finished."
        ) from error
