"""Configure the reactor that queues requested nodes, and the schedule that adds them."""

import json
import re
from fnmatch import fnmatchcase
from typing import Any, Dict, List, NamedTuple

from . import paths
from .errors import ExitCode, InstallError
from .host import Host
from .master import Master, preview_config, read_option
from .options import Options

EVENT_TAG = "metalk8s/expand/add"
SLS_URL = "salt://metalk8s/reactor/metalk8s_expand_add.sls"
JOB_NAME = "metalk8s_expand_work"
JOB = {"function": "metalk8s_expand.work", "seconds": 60, "maxrunning": 1}
# This line of the configuration file stores the setting, so later releases must recognize it.
MARKER = "# install --reactor is on; install --no-reactor turns it off."


class Setup(NamedTuple):
    """The master options ``reactor`` and ``schedule``."""

    # Their values in the master's other files.
    existing: Dict[str, Any]
    # What the installer's file adds. It omits an option that the operator has set up by hand.
    added: Dict[str, Any]


def is_enabled(host: Host, options: Options) -> bool:
    """Return the setting on the command line, or else that of the previous installation."""
    if options.reactor is not None:
        return options.reactor
    return MARKER in (host.read_text(paths.CONFIG_FILE) or "")


def plan_setup(host: Host, master: Master, operator_settings: bytes) -> Setup:
    """Return what the master lacks, once ``operator_settings`` have moved to their own file."""
    # Every saltenv has the same SLS, and the newest is the one that remains after an upgrade.
    wanted = _build_options(master.list_supported_saltenvs()[-1])
    new_files = {paths.OPERATOR_SETTINGS_FILE: operator_settings} if operator_settings else {}
    with preview_config(host, new_files) as config_dir:
        existing = {option: read_option(host, option, config_dir) for option in wanted}

    # A second reaction would bypass any restrictions in the operator's own.
    if any(map(_handles_requests, _list_entries(existing["reactor"]))):
        del wanted["reactor"]
    if json.dumps(JOB["function"]) in json.dumps(existing["schedule"]):
        del wanted["schedule"]
    return Setup(existing, wanted)


def describe_handwritten(setup: Setup) -> List[str]:
    return [
        f"note: your own {option} entry for metalk8s-expand stays active, whatever --reactor and"
        " --no-reactor say: to change that, delete it from the master's configuration, restart the"
        " master, and run install again"
        for option in sorted(setup.existing.keys() - setup.added.keys())
    ]


def render_options(options: Dict[str, Any]) -> List[str]:
    """Return one line of YAML for each option."""
    return [
        f"{name}: {json.dumps(value, sort_keys=True)}" for name, value in sorted(options.items())
    ]


def is_generated(section: str) -> bool:
    """Return whether the installer wrote this ``reactor`` or ``schedule`` section as it is."""
    last_line = section.strip().rpartition("\n")[2]
    # An earlier installation may have used another saltenv.
    without_saltenv = re.sub(r'(?<=saltenv=)[^"]+', "", last_line)
    return without_saltenv in render_options(_build_options(saltenv=""))


def check_merged_options(host: Host, setup: Setup, config_dir: str) -> None:
    """Raise InstallError if Salt would drop an entry: it only merges the files within master.d."""
    for option, added in sorted(setup.added.items()):
        merged = _list_entries(read_option(host, option, config_dir))
        expected = _list_entries(setup.existing[option]) + _list_entries(added)
        if any(entry not in merged for entry in expected):
            raise InstallError(
                ExitCode.CONFLICT,
                f"cannot set up the reactor: Salt would not merge the master's option {option} with"
                f" that of {paths.CONFIG_FILE}: move its entries to a file in {paths.MASTER_D}, or"
                " run install --no-reactor; nothing was changed",
            )


def _handles_requests(entry: Any) -> bool:
    """Return whether a reactor entry is meant for the event, unlike one that logs every event."""
    return isinstance(entry, dict) and any(
        fnmatchcase(EVENT_TAG, tag) and "expand" in f"{tag} {files}" for tag, files in entry.items()
    )


def _build_options(saltenv: str) -> Dict[str, Any]:
    return {"reactor": [{EVENT_TAG: [f"{SLS_URL}?saltenv={saltenv}"]}], "schedule": {JOB_NAME: JOB}}


def _list_entries(value: Any) -> List[Any]:
    if isinstance(value, dict):
        return list(value.items())
    if isinstance(value, list):
        return value
    # ``reactor`` can also be the path of a file.
    return [value] if value else []
