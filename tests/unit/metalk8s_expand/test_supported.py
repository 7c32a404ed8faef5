"""Test the check for an old Salt or Python, which must itself run on Python 3.6."""

from __future__ import annotations

import ast
from pathlib import Path

import pytest

from metalk8s_expand import supported
from tests import extension

ROOT = Path(__file__).resolve().parents[3]
LIBRARY = ROOT / "salt" / "_utils" / "metalk8s_expand"


@pytest.mark.parametrize(
    ("salt", "python", "found"),
    [
        (2018, (2, 7), "Salt 2018 and Python 2.7"),
        (3002, (3, 6), "Salt 3002 and Python 3.6"),
        (3005, (3, 10), "Salt 3005"),
        (3006, (3, 9), "Python 3.9"),
    ],
)
def test_old_salt_or_python_is_rejected(salt: int, python: tuple[int, int], found: str) -> None:
    assert supported.describe_unsupported(salt, python) == (
        "metalk8s_expand needs Salt 3006 and Python 3.10 or newer, and this master has"
        f" {found}: on MetalK8s 128 to 133, install the archive whose name ends in salt3002.tar.gz"
    )


@pytest.mark.parametrize(("salt", "python"), [(3006, (3, 10)), (3008, (3, 13))])
def test_supported_salt_and_python_are_accepted(salt: int, python: tuple[int, int]) -> None:
    assert supported.describe_unsupported(salt, python) is None


@pytest.mark.parametrize(
    ("salt", "wanted"), [((3006, 11), "3006.12"), ((3006, 0), "3006.12"), ((3007, 3), "3007.4")]
)
def test_vulnerable_salt_is_reported(salt: tuple[int, ...], wanted: str) -> None:
    assert f"upgrade the master to Salt {wanted}" in supported.describe_vulnerability(salt)


@pytest.mark.parametrize(
    "salt", [(3006, 12), (3006, 28), (3007, 4), (3007, 15), (3008, 3), (3008,)]
)
def test_patched_salt_is_accepted(salt: tuple[int, ...]) -> None:
    assert supported.describe_vulnerability(salt) is None


@pytest.mark.parametrize(
    "path",
    [
        LIBRARY / "__init__.py",
        LIBRARY / "supported.py",
        ROOT / "salt" / "_runners" / "metalk8s_expand.py",
    ],
    ids=lambda path: path.name,
)
def test_version_check_is_valid_python_36(path: Path) -> None:
    source = path.read_text(encoding="utf-8")
    ast.parse(source, feature_version=(3, 6))
    assert "from __future__ import annotations" not in source, "Python 3.6 does not know it"


def test_runner_explains_why_it_does_not_load(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(supported, "describe_unsupported", lambda _: "Salt is too old")

    runner = extension.load("runners", "metalk8s_expand")

    assert runner.__virtual__() == (False, "Salt is too old")


def test_salt_3002_is_reported_as_vulnerable() -> None:
    assert "CVE-2024-38822" in str(supported.describe_vulnerability((3002, 9)))
