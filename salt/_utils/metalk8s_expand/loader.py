"""Tell Salt where the plugins of the pip package are, and detect duplicate installations."""

from __future__ import annotations

import importlib.util
import logging
from pathlib import Path

log = logging.getLogger(__name__)


PACKAGE = "metalk8s_expand"
# Each kind of Salt plugin is installed as the subpackage of the same name.
KINDS = ("modules", "output", "pillar", "roster", "runners", "states")


def plugin_directories() -> dict[str, list[str]]:
    """Return the plugin directories by kind. This is the ``salt.loader`` entry point.

    The directories are looked up with find_spec because an editable install keeps them outside the
    package.
    """
    by_kind = {}
    for kind in KINDS:
        try:
            spec = importlib.util.find_spec(f"{PACKAGE}.{kind}")
        except ImportError as error:
            log.warning("cannot look for %s.%s: %s", PACKAGE, kind, error)
            continue
        if spec and spec.submodule_search_locations:
            by_kind[kind] = list(spec.submodule_search_locations)
    return by_kind


def detect_mixed_installation(plugin_file: str, extension_modules: str = "") -> str | None:
    """Return an error message if a plugin and the library come from different installations.

    The extension can be installed with pip or synced from Salt's file server
    (``saltutil.sync_all``), and the two copies may have different versions. Return None if no mix
    is found.

    A plugin's ``__virtual__`` passes its ``__file__``, and must not load if it gets a message. Pass
    the master's ``extension_modules`` directory to also detect a synced copy when the calling
    plugin comes from the pip package: Salt may be loading other kinds of plugins from that copy.
    """
    library = Path(__file__).resolve().parent
    plugins = Path(plugin_file).resolve().parent.parent
    synced_library = Path(extension_modules) / "utils" / PACKAGE
    # In the pip package, the plugins are inside the library. In a synced tree or a source tree,
    # they are next to the directory that contains the library.
    is_pip_package = plugins == library
    if extension_modules and is_pip_package and synced_library.is_dir():
        plugins = synced_library
    elif is_pip_package or plugins == library.parent.parent:
        return None
    return (
        f"{PACKAGE} is installed twice: plugins in {plugins}, their library in {library}: "
        "pip uninstall metalk8s-expand, or remove the synced files and restart the master"
    )
