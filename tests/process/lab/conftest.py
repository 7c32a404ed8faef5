"""Make the lab importable."""

import tests.unit.lab.conftest  # noqa: F401
