"""Fixtures for the tests of operations."""

from __future__ import annotations

import pytest

from tests.simulation.cluster import Cluster


@pytest.fixture
def metalk8s(tmp_path, child_processes, simulation):
    return Cluster(tmp_path)
