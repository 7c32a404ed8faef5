"""Run each lab test on its cluster and from its snapshot. snapshots.py explains the marks."""

from __future__ import annotations

import os
from collections.abc import Iterator
from pathlib import Path

import mock
import pytest

from tests.lab.clusters import STANDALONE, Cluster
from tests.lab.hosts import ENVIRONMENT
from tests.lab.imitation import METALK8S_134, Imitation
from tests.lab.snapshots import SharedLab, Usage

HERE = Path(__file__).parent
SHARED_LAB = SharedLab(is_kept=bool(os.environ.get("KEEP_LAB")))


def pytest_generate_tests(metafunc: pytest.Metafunc) -> None:
    if mark := metafunc.definition.get_closest_marker("clusters"):
        metafunc.parametrize("cluster", mark.args, indirect=True, ids=lambda cluster: cluster.name)


def pytest_itemcollected(item: pytest.Item) -> None:
    """Leave every cluster but one out of ``make test``."""
    if _get_usage(item).cluster is not METALK8S_134:
        item.add_marker(pytest.mark.slow)


@pytest.hookimpl(trylast=True)
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Run the lab tests last, so that no other test runs beside their cluster."""
    items.sort(key=lambda item: _get_usage(item).sort_key if item.path.parent == HERE else ())


def pytest_runtest_logreport(report: pytest.TestReport) -> None:
    if report.failed:
        SHARED_LAB.record_failure()


def _get_usage(item: pytest.Item) -> Usage:
    mark = item.get_closest_marker("snapshot")
    if mark is None:
        raise pytest.UsageError(f"{item.nodeid} must name its snapshot with keeps or changes")
    parameters = item.callspec.params if hasattr(item, "callspec") else {}
    return Usage(parameters.get("cluster", STANDALONE), **mark.kwargs)


@pytest.fixture(scope="session", autouse=True)
def _closed_lab() -> Iterator[None]:
    yield
    SHARED_LAB.close()


@pytest.fixture(autouse=True)
def cluster(request: pytest.FixtureRequest) -> Iterator[Cluster]:
    """Bring the lab to the test's snapshot.

    Fixtures with a wider scope run before this one, so they must not use the lab.
    """
    usage = _get_usage(request.node)
    items = [item for item in request.session.items if item.path.parent == HERE]
    later = [_get_usage(item) for item in items[items.index(request.node) + 1 :]]
    with mock.patch.dict(ENVIRONMENT, usage.cluster.settings):
        SHARED_LAB.set_up(usage, later)
        yield usage.cluster


@pytest.fixture
def imitation(cluster: Cluster) -> Imitation | None:
    """Return the cluster if it imitates MetalK8s, or None for the standalone deployment."""
    return cluster if isinstance(cluster, Imitation) else None
