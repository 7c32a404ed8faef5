"""Connect the library to the simulation, as the searches need it."""

import pytest

from tests.simulation import library


@pytest.fixture(autouse=True)
def _connected():
    with library.connect_for_search():
        yield
