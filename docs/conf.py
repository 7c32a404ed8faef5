"""Sphinx builds the same pages as HTML: ``make docs``. Nothing that a page says depends on it."""

import re
from pathlib import Path

LIBRARY = Path(__file__).parent.parent / "salt/_utils/metalk8s_expand/__init__.py"

project = "metalk8s-expand"
author = "the metalk8s-expand authors"
release = re.search(r'__version__ = "([^"]+)"', LIBRARY.read_text(encoding="utf-8"))[1]
extensions = ["myst_parser"]
myst_heading_anchors = 3
exclude_patterns = ["_build"]
# Code blocks have placeholders that no lexer knows.
highlight_language = "none"
suppress_warnings = ["toc.not_included", "misc.highlighting_failure"]
html_theme = "furo"
html_title = f"metalk8s-expand {release}"
html_show_copyright = False
