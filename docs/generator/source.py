"""Read the product's source. Salt injects names into the plugins, so they cannot be imported."""

from __future__ import annotations

import ast
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
SALT = ROOT / "salt"
LIBRARY = SALT / "_utils" / "metalk8s_expand"


def list_public_functions(path: Path) -> list[ast.FunctionDef]:
    return [
        item
        for item in parse_file(path).body
        if isinstance(item, ast.FunctionDef) and not item.name.startswith("_")
    ]


def parse_file(path: Path) -> ast.Module:
    return ast.parse(path.read_text(encoding="utf-8"))
