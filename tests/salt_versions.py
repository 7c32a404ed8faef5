"""Read which versions the tests use."""

from __future__ import annotations

import re
from pathlib import Path

from tests.extension import ROOT


def read_pins(path: Path) -> dict[str, str]:
    """Return the version of each package in a file of requirements."""
    return dict(re.findall(r"^(\S+)==(\S+)", path.read_text(), re.MULTILINE))


def read_tested_versions() -> list[str]:
    """Return the releases of Salt that ``make versions`` runs on, oldest first."""
    [versions] = re.findall(
        r"^SALT_VERSIONS := (.*)", (ROOT / "Makefile").read_text(), re.MULTILINE
    )
    return versions.split()
