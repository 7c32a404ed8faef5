"""Read the master's configuration, and use its command-line parser and outputters."""

import logging
import sys
from typing import Any, Dict, Mapping, Optional, Tuple

from metalk8s_expand.platform.salt_calls.dispatch import runs_in_salt

log = logging.getLogger(__name__)


@runs_in_salt
def get_python_version() -> Tuple[int, int]:
    """Return the major and minor version of the Python that Salt runs on."""
    return sys.version_info[0], sys.version_info[1]


@runs_in_salt
def read_master_id(conf_file: str) -> str:
    """Return the option ``id`` as Salt computes it from the master's configuration file."""
    import salt.config

    return str(salt.config.master_config(conf_file)["id"])


@runs_in_salt
def has_outputter(opts: Mapping[str, Any], name: str) -> bool:
    """Return whether Salt can load the outputter of this name."""
    return _load_outputter(opts, name) is not None


@runs_in_salt
def run_outputter(opts: Mapping[str, Any], name: str, data: Mapping[str, Any]) -> Optional[str]:
    """Return the text that an outputter makes of ``data``, or None if Salt cannot load it."""
    outputter = _load_outputter(opts, name)
    return None if outputter is None else str(outputter(data))


def _load_outputter(opts: Mapping[str, Any], name: str) -> Any:
    import salt.loader

    try:
        return salt.loader.outputters(dict(opts))[name]
    except KeyError:
        return None
    except Exception as error:  # The loader runs the master's custom modules, which may raise.
        log.debug("cannot load the outputter: %s", error)
        return None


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
