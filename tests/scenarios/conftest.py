"""Tests of behavior, on a simulated cluster. They share the guards of tests/unit."""

import pytest

from tests.simulation import library, situations
from tests.simulation.cluster import METALK8S, STANDALONE
from tests.unit.conftest import _no_processes, _usual_umask, pytest_collection_modifyitems  # noqa: F401


@pytest.fixture(autouse=True)
def _connected():
    """Connect the library to the simulation, as the searches need it."""
    with library.connect_for_search():
        yield


@pytest.fixture(params=[METALK8S, STANDALONE])
def operator(request, tmp_path):
    return situations.create_operator(tmp_path, request.param)


@pytest.fixture
def cluster(operator):
    return operator.cluster
