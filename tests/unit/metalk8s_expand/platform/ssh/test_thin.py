"""Which Pythons the thin of the installed Salt can run on, by the metadata of what it carries."""

from __future__ import annotations

import sys

import mock
import pytest

from metalk8s_expand.platform.ssh import thin
from metalk8s_expand.platform.ssh.thin import PythonRequirement


def test_requirements_come_from_installed_salt() -> None:
    from importlib import metadata

    import salt.version

    requirements = {
        requirement.name.lower(): requirement for requirement in thin.read_python_requirements()
    }
    assert requirements["salt"].version == salt.version.__version__
    assert requirements["salt"].requires == metadata.metadata("salt")["Requires-Python"]
    assert {"jinja2", "pyyaml", "msgpack"} <= set(requirements)


def test_a_python_as_new_as_the_masters_is_fine() -> None:
    assert thin.find_unsupported_libraries(sys.version_info[:3]) == []
    assert thin.find_unsupported_libraries((4, 0, 0)) == []


@pytest.mark.parametrize("python", [(2, 7, 18), (3, 6, 8), (3, 7, 17)])
def test_a_python_that_salt_does_not_support(python: tuple[int, ...]) -> None:
    assert "salt" in {requirement.name for requirement in thin.find_unsupported_libraries(python)}


def test_strictest_requirement_decides() -> None:
    requirements = (
        PythonRequirement("salt", "3007.8", ">=3.8"),
        PythonRequirement("tornado", "6", ">= 3.9"),
        PythonRequirement("odd", "1", ">=3.6,!=3.8.1"),
    )
    with (
        mock.patch.object(thin, "read_python_requirements", return_value=requirements),
        mock.patch.object(sys, "version_info", (3, 13, 0)),
    ):
        assert [requirement.name for requirement in thin.find_unsupported_libraries((3, 8, 1))] == [
            "tornado",
            "odd",
        ]
        assert [str(requirement) for requirement in thin.find_unsupported_libraries((3, 7, 0))] == [
            "salt 3007.8 (>=3.8)",
            "tornado 6 (>= 3.9)",
        ]
        assert thin.find_unsupported_libraries((3, 9, 0)) == []
        assert thin.find_minimum_python() == (3, 9)


def test_without_metadata_any_python_3_will_do() -> None:
    with mock.patch.object(thin, "read_python_requirements", return_value=()):
        assert thin.find_unsupported_libraries((3, 4, 0)) == []
        assert thin.find_minimum_python() == (3, 0)
