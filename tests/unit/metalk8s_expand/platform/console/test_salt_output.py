"""A result selects our outputter only if it is installed, and is printable without it."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from metalk8s_expand.platform.console.salt_output import (
    build_printable_result,
    uses_default_outputter,
)
from metalk8s_expand.platform.console.text import Block, Segment, build_paragraph
from tests import extension

DOCUMENT = [Block(build_paragraph("run 1 ", Segment("FAILED", "bad")))]


def options(base: Path, *kinds: str) -> dict[str, Any]:
    """Return the options of a master that finds these kinds of plugins."""
    import salt.config

    opts: dict[str, Any] = salt.config.master_config(None)
    opts["extension_modules"] = str(base / "ext")
    if kinds and not extension.INSTALLED:
        opts.update(extension.tree_options(*kinds))
    return opts


def test_result_names_outputter_that_salt_finds(tmp_path: Path) -> None:
    opts = options(tmp_path, "output", "utils")
    assert build_printable_result(opts, "text", DOCUMENT) == {
        "text": "run 1 FAILED", "styles": [(0, 6, 12, "bad")], "outputter": "metalk8s_expand",
    }  # fmt: skip
    assert build_printable_result(opts, "text", "a: b") == {
        "text": "a: b", "outputter": "metalk8s_expand",
    }  # fmt: skip


@pytest.mark.skipif(extension.INSTALLED, reason="the outputter is installed")
def test_text_comes_without_outputter(tmp_path: Path) -> None:
    assert build_printable_result(options(tmp_path), "text", DOCUMENT) == {"text": "run 1 FAILED"}
    # Salt indents it by four columns.
    wide = [Block(build_paragraph("word " * 40))]
    text = build_printable_result(options(tmp_path), "error", wide)["error"]
    assert max(map(len, text.splitlines())) <= 76


def test_broken_salt_options_do_not_raise() -> None:
    assert build_printable_result({}, "text", DOCUMENT)["text"] == "run 1 FAILED"


@pytest.mark.parametrize(
    ("output", "chosen"),
    [(None, True), ("", True), ("metalk8s_expand", True), ("json", False), ("nested", False)],
)
def test_operator_may_choose_another_outputter(output: str | None, chosen: bool) -> None:
    assert uses_default_outputter({"output": output}) is chosen
