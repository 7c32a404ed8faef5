"""Test that the placeholders for salt-api give way to a synced runner, as Salt 3002 needs."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from bundle import api_runner


def load(cache: Path) -> dict[str, Any]:
    """Run the placeholders' file as Salt's loader does, and return its global variables."""
    namespace: dict[str, Any] = {"__file__": api_runner.__file__}
    exec(Path(api_runner.__file__).read_text(), namespace)
    namespace.update(__opts__={"extension_modules": str(cache), "id": "boot"}, __context__={})
    assert namespace["__virtual__"]() is True
    return namespace


def test_placeholder_answers_without_synced_runner(tmp_path: Path) -> None:
    assert load(tmp_path)["status"]()["error"]["code"] == "extension-not-synced"


def test_synced_runner_replaces_placeholder(tmp_path: Path) -> None:
    (tmp_path / "runners").mkdir()
    (tmp_path / "runners/metalk8s_expand.py").write_text("def status(): return __opts__['id']\n")
    assert load(tmp_path)["status"]() == "boot"


@pytest.mark.parametrize("defect", ["def __virtual__(): return False, 'too old'", "import absent"])
def test_runner_that_does_not_load_fails_with_an_exit_code(tmp_path, defect):
    (tmp_path / "runners").mkdir()
    (tmp_path / "runners/metalk8s_expand.py").write_text(f"def status(): return 0\n{defect}\n")
    assert load(tmp_path)["status"]()["retcode"] == 1


def test_placeholder_has_no_annotations(tmp_path: Path) -> None:
    """Salt 3002 cannot read the arguments of a function that has any."""
    assert load(tmp_path)["status"].__annotations__ == {}
