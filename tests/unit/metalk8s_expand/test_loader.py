"""Plugins of a second installation are refused; ``tests/functional/test_loader.py`` loads them."""

from __future__ import annotations

from pathlib import Path

import metalk8s_expand
from metalk8s_expand import loader

LIBRARY = Path(metalk8s_expand.__file__).resolve().parent


def test_installed_plugin_next_to_synced_plugins_is_rejected(tmp_path: Path) -> None:
    installed = str(LIBRARY / "runners" / "x.py")
    assert loader.detect_mixed_installation(installed, str(tmp_path)) is None
    (tmp_path / "utils" / "metalk8s_expand").mkdir(parents=True)
    reason = loader.detect_mixed_installation(installed, str(tmp_path))
    assert reason is not None
    assert str(tmp_path / "utils" / "metalk8s_expand") in reason
    # A synced plugin belongs to the synced library, so it is accepted.
    assert (
        loader.detect_mixed_installation(
            str(LIBRARY.parent.parent / "_runners" / "x.py"), str(tmp_path)
        )
        is None
    )
