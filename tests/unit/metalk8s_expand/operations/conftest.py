"""Fixtures for the tests of operations."""

from __future__ import annotations

import pytest

from tests.fakes.metalk8s_cluster import MetalK8sCluster


@pytest.fixture
def metalk8s(tmp_path, patches, child_processes):
    return MetalK8sCluster(tmp_path, patches)
