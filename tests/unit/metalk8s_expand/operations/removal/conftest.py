"""The cluster from which the tests remove nodes."""

import pytest

from tests.simulation.removal import create_cluster, wrap_step


@pytest.fixture
def cluster(tmp_path, simulation):
    return create_cluster(tmp_path)


@pytest.fixture
def before_step(patches):
    """Return a function that runs an action just before a step, after the check of the lock."""

    def add(name, action):
        def run_both(run_step, removal):
            action()
            return run_step(removal)

        patches.enter_context(wrap_step(name, run_both))

    return add
