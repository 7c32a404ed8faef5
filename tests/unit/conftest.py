"""Install the guards: a unit test starts no process, and sends nothing to other machines."""

from __future__ import annotations

import os
from collections.abc import Iterator
from pathlib import Path

import pytest
import salt.utils.gitfs
import salt.utils.schedule  # noqa: F401 - these run git and file when they are first imported

from tests.fakes import salt_loaders
from tests.guard import sitecustomize
from tests.guard.processes import forbid_processes

# The network guard also applies to every Python that tests/process starts.
os.environ["PYTHONPATH"] = os.pathsep.join(
    filter(None, (str(Path(sitecustomize.__file__).parent), os.environ.get("PYTHONPATH")))
)


# Hypothesis adds its marker in the same hook, so this one must run later.
@pytest.hookimpl(trylast=True)
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Run property tests without measuring coverage.

    They repeat the same lines thousands of times, and tracing more than doubles their time. The
    other tests must reach the coverage thresholds on their own.
    """
    for item in items:
        if item.get_closest_marker("hypothesis"):
            item.add_marker(pytest.mark.no_cover)


@pytest.fixture(autouse=True, scope="package")
def _no_processes() -> Iterator[None]:
    with forbid_processes(), salt_loaders.fake_machine():
        yield


@pytest.fixture(autouse=True)
def _usual_umask() -> None:
    """Reset the umask, which Salt changes, so that file modes do not depend on earlier tests."""
    os.umask(0o022)
