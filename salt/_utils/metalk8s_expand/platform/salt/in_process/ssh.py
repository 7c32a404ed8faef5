"""Build and inspect the archive (the thin) that salt-ssh sends to hosts."""

import importlib.util
from pathlib import Path
from typing import Any, Dict, List, Optional, Set, Tuple

from metalk8s_expand.platform.salt.in_process.dispatch import runs_in_salt


@runs_in_salt
def build_archives(opts: Dict[str, Any]) -> None:
    """Create the thin and the archive of custom modules, unless they are up to date."""
    import salt.client.ssh
    import salt.fileclient
    import salt.utils.thin

    salt.utils.thin.gen_thin(
        opts["cachedir"],
        extra_mods=opts.get("thin_extra_mods"),
        overwrite=opts.get("regen_thin", False),
        extended_cfg=opts.get("ssh_ext_alternatives"),
    )
    salt.client.ssh.mod_data(salt.fileclient.FSClient(opts))


@runs_in_salt
def list_thin_requirements() -> List[Tuple[str, str, str]]:
    """Return the name, version and ``Requires-Python`` of each library in the thin that has one.

    The list is empty on Python 3.6, which cannot tell. No supported host has an older Python.
    """
    try:
        from importlib import metadata
    except ImportError:
        return []
    import salt.utils.thin

    distributions = metadata.packages_distributions()
    bundled: Set[str] = set()
    for top in salt.utils.thin.get_tops():
        package = Path(top[0] if isinstance(top, tuple) else top).stem
        bundled.update(distributions.get(package, ()))
    return [
        (library["Name"], library["Version"], library["Requires-Python"])
        for library in map(metadata.metadata, sorted(bundled))
        if "Requires-Python" in library
    ]


@runs_in_salt
def list_compiled_files(modules: str) -> Optional[List[str]]:
    """Return the names of the compiled files in ``thin_extra_mods``, or None if one is missing."""
    paths: List[Path] = []
    for name in modules.replace(",", " ").split():
        spec = importlib.util.find_spec(name.partition(".")[0])
        if spec is None:
            return None
        paths.append(Path(spec.origin or name))
        for directory in spec.submodule_search_locations or ():
            paths += Path(directory).rglob("*.so")
    return sorted(path.name for path in paths if path.suffix == ".so")
