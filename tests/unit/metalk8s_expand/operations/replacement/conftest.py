"""The cluster in which the tests replace nodes."""

import pytest

from tests.unit.metalk8s_expand.operations.replacement.scenarios import create_cluster


@pytest.fixture
def cluster(tmp_path, simulation):
    return create_cluster(tmp_path)
