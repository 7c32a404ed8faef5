"""Build the options with which the master renders an orchestration."""

from typing import Any, Dict


def build_minion_opts(opts: Dict[str, Any]) -> Dict[str, Any]:
    """Return the master's options on top of a minion's, with grains, as ``MasterMinion`` does."""
    import salt.config
    import salt.loader

    path = str(opts.get("conf_file"))
    minion_opts: Dict[str, Any]
    if hasattr(salt.config, "mminion_config"):
        minion_opts = salt.config.mminion_config(path, opts)
        return minion_opts
    # In Salt 3002, these steps are part of the constructor, which also loads every module.
    minion_opts = salt.config.minion_config(path, ignore_config_errors=True, role="master")
    minion_opts.update(opts)
    minion_opts.update(grains=salt.loader.grains(opts), pillar={})
    return minion_opts
