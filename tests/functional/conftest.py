"""Provide the extension as an installed wheel."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests import extension
from tests.once import once


@pytest.fixture(scope="session")
def wheel(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Install the wheel with pip into a separate directory, and return the directory."""
    if extension.INSTALLED:
        return extension.LIBRARY
    return once(tmp_path_factory, "installed-wheel", extension.install) / "site-packages"
