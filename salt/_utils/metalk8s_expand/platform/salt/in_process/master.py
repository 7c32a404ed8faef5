"""Use the master's Python and its outputters."""

import logging
import sys
from typing import Any, Mapping, Optional, Tuple

from metalk8s_expand.platform.salt.in_process.dispatch import runs_in_salt

log = logging.getLogger(__name__)


@runs_in_salt
def get_python_version() -> Tuple[int, int]:
    """Return the major and minor version of the Python that Salt runs on."""
    return sys.version_info[0], sys.version_info[1]


@runs_in_salt
def has_outputter(opts: Mapping[str, Any], name: str) -> bool:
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
    except Exception as error:  # The loader runs the master's custom modules, which may raise.
        log.debug("cannot load the outputter: %s", error)
        return None
