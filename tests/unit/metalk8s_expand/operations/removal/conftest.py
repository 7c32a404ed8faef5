"""The cluster from which the tests remove nodes."""

import pytest

from tests.fakes.removal_cluster import RemovalCluster


@pytest.fixture
def cluster(tmp_path, clock, patches):
    return RemovalCluster(tmp_path, clock, patches)
