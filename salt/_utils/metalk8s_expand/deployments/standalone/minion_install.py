"""Install and start a Salt minion over SSH. This module runs on the master.

The first SSH call installs Salt, its configuration and the extension modules, and returns the
minion's public key. The master accepts that key, and a second call starts the minion, whose first
connection therefore succeeds. ``minion_script`` is the part that runs on the host.
"""

from __future__ import annotations

import base64
import gzip
import io
import json
import logging
import tarfile
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any, TypedDict

from metalk8s_expand.cluster.context import ClusterContext
from metalk8s_expand.cluster.hosts import minion_key
from metalk8s_expand.deployments.standalone import minion_script
from metalk8s_expand.deployments.standalone.host import artifacts
from metalk8s_expand.platform.clock import Clock
from metalk8s_expand.platform.errors import DeployError
from metalk8s_expand.platform.parsing.schema import derive_schema
from metalk8s_expand.platform.salt.file_server import FileServer
from metalk8s_expand.platform.salt.master import read_master_key
from metalk8s_expand.platform.sanitize import sanitize, sanitize_json
from metalk8s_expand.platform.ssh.target import Target

if TYPE_CHECKING:
    from metalk8s_expand.platform.ssh.client import SshClient

log = logging.getLogger(__name__)

# Includes downloading and unpacking Salt.
INSTALL_TIMEOUT_S = 600.0
START_TIMEOUT_S = 120.0
# The module types that saltutil.sync_all copies to a minion. Each comes from the saltenv's
# directory of the same name with a leading underscore.
_SYNCED_MODULE_TYPES = (
    "beacons",
    "engines",
    "executors",
    "grains",
    "log_handlers",
    "matchers",
    "modules",
    "output",
    "proxy",
    "renderers",
    "returners",
    "sdb",
    "serializers",
    "states",
    "utils",
)


class Archive(TypedDict):
    url: str
    sha256: str


class ManagedFile(TypedDict):
    content: str
    mode: int


class InstallRequest(TypedDict):
    """What the master sends over SSH to ``minion_script.install``, which installs a minion."""

    archive: Archive
    # The extension modules; see ``pack_modules``.
    modules: str
    # The files to write, by absolute path.
    files: dict[str, ManagedFile]


class _ScriptResponse(TypedDict, total=False):
    # The minion's public key in PEM format.
    public_key: str
    # The archives and files that were installed or replaced.
    changed: list[str]
    # Whether the minion needs to be started or restarted.
    start: bool
    started: bool
    # Why the installation failed: a message, the kind of failure, and what it concerns.
    error: str
    cause: str
    subject: str


def build_request(
    opts: Mapping[str, Any],
    saltenv: str,
    archive: Archive,
    configuration: Mapping[str, object],
    unit: str,
) -> InstallRequest:
    """Build the input for ``minion_script.install``, which installs a Salt minion on a new host.

    ``archive`` says where to download Salt, and ``configuration`` contains the minion's options.
    ``unit`` is the path of its systemd unit in the saltenv.
    """
    file_server = FileServer(opts)
    # One option per line: the preflight checks and node removal find the minion's ID by searching
    # this file for the ``id`` line, as an operator would.
    options = [f"{key}: {json.dumps(value)}\n" for key, value in sorted(configuration.items())]
    unit_content = file_server.text(unit, saltenv)
    return {
        "archive": archive,
        "modules": pack_modules(file_server, saltenv),
        "files": {
            "/etc/salt/minion": {"content": "".join(options), "mode": 0o640},
            "/etc/systemd/system/salt-minion.service": {"content": unit_content, "mode": 0o644},
            # Pin the master's key, so that the minion accepts no other master.
            minion_script.MASTER_KEY: {"content": read_master_key(opts), "mode": 0o644},
        },
    }


def pack_modules(file_server: FileServer, saltenv: str) -> str:
    """Return the extension modules of a saltenv as a Base64-encoded, compressed tar archive.

    The result is reproducible: the same files always give the same string.
    """
    buffer = io.BytesIO()
    with (
        gzip.GzipFile(fileobj=buffer, mode="wb", mtime=0, compresslevel=6) as compressed,
        tarfile.open(fileobj=compressed, mode="w", format=tarfile.USTAR_FORMAT) as archive,
    ):
        for module_type in _SYNCED_MODULE_TYPES:
            for path, source in file_server.files(f"_{module_type}", saltenv).items():
                content = source.read_bytes()
                relative_path = path.partition("/")[2]
                entry = tarfile.TarInfo(f"{module_type}/{relative_path}")
                entry.size = len(content)
                entry.mode = 0o644
                archive.addfile(entry, io.BytesIO(content))
    return base64.b64encode(buffer.getvalue()).decode()


def ensure_minion_running(
    opts: Mapping[str, Any], target: Target, request: InstallRequest, clock: Clock
) -> dict[str, str]:
    """Install the minion, accept its key, start it and wait until it responds."""
    cluster = ClusterContext.from_opts(opts)
    keys = cluster.keys()
    minions = cluster.minions()
    ssh = cluster.ssh()
    response = _run_minion_script(ssh, target, "install", request, INSTALL_TIMEOUT_S)
    changes = dict.fromkeys(response["changed"], "written")
    public_key = str(response["public_key"])
    if minion_key.preaccept(keys, target.name, public_key):
        changes["key"] = "accepted"
    if response["start"]:
        _run_minion_script(ssh, target, "start", {}, START_TIMEOUT_S)
        changes["minion"] = "started"
    minion_key.wait_for_response(keys, minions, target.name, public_key, clock)
    return changes


def _run_minion_script(
    ssh: SshClient, target: Target, mode: str, request: Mapping[str, object], timeout_s: float
) -> _ScriptResponse:
    log.debug("Running the minion installer on %r in mode %s", target.name, mode)
    result = ssh.run_script(target, minion_script, mode, timeout_s, request)
    response = result.require(derive_schema(_ScriptResponse), invalid_code="script-failed")
    if "error" in response:
        subject = sanitize(response.get("subject", ""))
        raise DeployError(
            f"the host cannot {mode} its minion: {sanitize_json(response['error'])}",
            code="minion-install-failed",
            node=target.name,
            hint=artifacts.format_hint(response.get("cause", ""), subject, target.name),
            # A minion that was never started has no log.
            log=minion_key.LOG_LOCATION if mode == "start" else None,
        )
    # Everything but the key is shown to the operator. The key must keep its line breaks.
    sanitized: _ScriptResponse = sanitize_json(response)
    sanitized["public_key"] = response.get("public_key", "")
    return sanitized
