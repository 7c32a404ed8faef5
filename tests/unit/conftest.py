"""Install the network guard in this process and in every Python that a unit test starts."""

from __future__ import annotations

import gc
import os
from pathlib import Path

import pytest

from tests.guard import sitecustomize

os.environ["PYTHONPATH"] = os.pathsep.join(
    filter(None, (str(Path(sitecustomize.__file__).parent), os.environ.get("PYTHONPATH")))
)


# Hypothesis adds its marker in the same hook, so this one must run later.
@pytest.hookimpl(trylast=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Run property tests and slow tests without measuring coverage.

    They repeat the same lines thousands of times, and tracing more than doubles their time. The
    other tests must reach the coverage thresholds on their own.
    """
    if not config.pluginmanager.has_plugin("pytest_cov"):
        return  # The environments of the other Salt versions do not have it.
    for item in items:
        if item.get_closest_marker("hypothesis") or item.get_closest_marker("slow"):
            item.add_marker(pytest.mark.no_cover)


@pytest.fixture(autouse=True, scope="session")
def _short_collections() -> None:
    """Keep the garbage collector from rescanning thousands of tests and Salt's modules."""
    gc.freeze()


@pytest.fixture(autouse=True)
def _usual_umask() -> None:
    """Reset the umask, which Salt changes, so that file modes do not depend on earlier tests."""
    os.umask(0o022)
