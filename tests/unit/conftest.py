"""Puts the guard of connections into this process and into each Python that a unit test starts."""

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
    """Let no collection of garbage walk through thousands of tests and Salt's modules again."""
    gc.freeze()


@pytest.fixture(autouse=True)
def _usual_umask() -> None:
    """Salt changes the umask of the process, and modes of files must not depend on the test before."""
    os.umask(0o022)
