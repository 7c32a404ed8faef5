"""Test what the execution module imports in a new process."""

from __future__ import annotations

from tests import extension
from tests.process.test_layers import imported_by


def test_loading_imports_almost_nothing_from_the_library() -> None:
    """Every job on every minion loads the module."""
    path = extension.plugin("modules", "metalk8s_expand")

    imported = imported_by(f"import runpy; runpy.run_path({str(path)!r})")

    library_modules = {name for name in imported if name.startswith("metalk8s_expand.")}
    assert library_modules == {"metalk8s_expand.loader"}
