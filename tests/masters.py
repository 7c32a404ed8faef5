"""Configure pytest-salt-factories masters and minions that have the extension.

Their command lines and loaders work without a daemon. Call ``started()`` to start one.
"""

from __future__ import annotations

import socket
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import mock
import salt.config
import salt.utils.event
import salt.utils.extmods
from saltfactories.daemons.master import SaltMaster
from saltfactories.daemons.minion import SaltMinion
from saltfactories.manager import FactoriesManager
from saltfactories.utils.functional import Loaders

from tests import extension

# Orchestrations take long on a busy machine.
LIMIT_S = 300
# Linux's limit for the path of a Unix socket. With a longer path, there is no bus and commands
# wait.
LONGEST_SOCKET = 107
QUICK_OPTIONS = {
    "log_level_logfile": "error",
    # Otherwise each command, and each runner in an orchestration, collects the grains again.
    "grains_cache": True,
    "enable_fqdns_grains": False,
}


def master(
    factories: FactoriesManager,
    base: Path,
    plugins: Mapping[str, Any] | None = None,
    **options: Any,
) -> SaltMaster:
    """Configure a master under ``base``.

    ``plugins`` holds the Salt options that load the extension. The default is that of this test
    run.
    """
    salt_master = factories.salt_master_daemon(
        "lab_master",
        defaults={"root_dir": str(base)},
        overrides=_options("pytest-master", plugins, options),
    )
    for bus in silent_bus(Path(salt_master.config["sock_dir"])):
        salt_master.before_start(bus.close)
    return salt_master


def silent_bus(directory: Path) -> list[socket.socket]:
    """Listen on the event bus sockets of a master that is not running, and ignore all events.

    Without this, each command spends seconds trying to send its events.
    """
    directory.mkdir(parents=True, exist_ok=True)
    buses = []
    for name in ("pub", "pull"):
        socket_path = directory / f"master_event_{name}.ipc"
        if len(str(socket_path)) > LONGEST_SOCKET:
            continue
        socket_path.unlink(missing_ok=True)
        bus = socket.socket(socket.AF_UNIX)
        bus.bind(str(socket_path))
        # Connections are never accepted, so the backlog must hold all of them.
        bus.listen(4096)
        buses.append(bus)
    return buses


def minion(
    factories: FactoriesManager,
    base: Path,
    name: str = "m",
    plugins: Mapping[str, Any] | None = None,
    **options: Any,
) -> SaltMinion:
    """Configure a minion without a master below ``base``."""
    return factories.salt_minion_daemon(
        name,
        defaults={"root_dir": str(base)},
        overrides={"file_client": "local", **_options("pytest-minion", plugins, options)},
    )


def _options(
    section: str, plugins: Mapping[str, Any] | None, options: Mapping[str, Any]
) -> dict[str, Any]:
    return {
        **QUICK_OPTIONS,
        # Commands would send each record to the tests.
        section: {"log": {"disabled": True}},
        **(extension.options() if plugins is None else plugins),
        **options,
    }


def opts(configured: SaltMaster) -> dict[str, Any]:
    """Return the options of a master as its own processes read them."""
    config: dict[str, Any] = salt.config.master_config(configured.config_file)
    return config


def loaders(configured: SaltMinion) -> Loaders:
    """Return the loaders of a minion, in this process.

    They normally sync plugins first. That is mocked, because there are no files to sync and no
    daemon waits for the result.
    """
    with (
        mock.patch.object(salt.utils.extmods, "sync", return_value=([], False)),
        mock.patch.object(salt.utils.event, "get_event"),
    ):
        return Loaders(salt.config.minion_config(configured.config_file, minion_id=configured.id))
