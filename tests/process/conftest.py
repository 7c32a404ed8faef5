"""Tests that start processes. They mirror tests/unit, and share its network guard and fixtures."""

from tests.unit.conftest import _usual_umask, pytest_collection_modifyitems  # noqa: F401
