"""Print the patterns of the modules that do no I/O, for ``coverage report --include``."""

from __future__ import annotations

from pathlib import Path

import tomllib

PROJECT = Path(__file__).resolve().parents[1] / "pyproject.toml"


def list_rule_modules() -> list[str]:
    """Return the modules and packages of the import contract ``rules``."""
    contracts = tomllib.loads(PROJECT.read_text())["tool"]["importlinter"]["contracts"]
    [contract] = [each for each in contracts if each.get("id") == "rules"]
    return contract["source_modules"]


if __name__ == "__main__":
    paths = [module.replace(".", "/") for module in list_rule_modules()]
    print(",".join(f"*/{path}.py,*/{path}/*" for path in paths))
