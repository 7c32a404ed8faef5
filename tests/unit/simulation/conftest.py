"""Connect the library to the simulation, as the searches need it, and provide a cluster."""

import pytest

from tests.simulation import library, situations
from tests.simulation.cluster import METALK8S, STANDALONE


@pytest.fixture(autouse=True)
def _connected():
    with library.connect_for_search():
        yield


@pytest.fixture(params=[METALK8S, STANDALONE])
def operator(request, tmp_path):
    return situations.create_operator(tmp_path, request.param)


@pytest.fixture
def cluster(operator):
    return operator.cluster
