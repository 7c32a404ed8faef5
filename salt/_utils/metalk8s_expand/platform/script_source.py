"""Assemble a script of ``platform/remote`` into one text, for a host that lacks the library."""

from __future__ import annotations

import re
import sys
from importlib.abc import InspectLoader
from types import ModuleType
from typing import cast

_LIBRARY_IMPORT = re.compile(r"^from (metalk8s_expand[\w.]*) import (?:\([^)]*\)|.*)$", re.M)


def assemble(script: ModuleType) -> str:
    """Put each of the library's modules in the place where the script first imports from it."""
    included = set()

    def include(module: ModuleType) -> str:
        if module in included:
            return ""
        included.add(module)
        # Ask the loader, because the modules of an installed archive are not separate files.
        source = cast("InspectLoader", module.__loader__).get_source(module.__name__)
        return _LIBRARY_IMPORT.sub(
            lambda match: include(sys.modules[match[1]]), cast("str", source)
        )

    return include(script)
