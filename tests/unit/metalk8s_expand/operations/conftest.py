"""Fixtures for the tests of operations."""

from __future__ import annotations

import mock
import pytest

from metalk8s_expand.operations.queue import worker
from tests.simulation.cluster import Cluster


@pytest.fixture
def metalk8s(tmp_path, child_processes, simulation):
    return Cluster(tmp_path)


@pytest.fixture
def drift_is_new():
    """Let a Node with a wrong label stand in for a new node, which would need a host."""
    with mock.patch.object(worker, "is_deployed", return_value=False) as is_deployed:
        yield is_deployed
