"""Find the hosts whose SSH key is neither declared nor known.

MetalK8s sets ``no_host_keys`` on its master, which overrides the roster, so salt-ssh accepts any
key. That alone needs no warning: before salt-ssh runs, ``check_ssh`` logs in with the roster's
options only. It verifies a key in known_hosts just as well as a declared one, and rejects a host
that has neither, unless the pillar has ``host_keys: accept-new``.
"""

from __future__ import annotations

import base64
import hmac
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from fnmatch import fnmatchcase
from pathlib import Path
from typing import Any

from metalk8s_expand.cluster.config.settings import HOST_KEYS_ACCEPT_NEW, Settings
from metalk8s_expand.cluster.hosts import roster
from metalk8s_expand.cluster.nodes.spec import NodeSpec
from metalk8s_expand.platform.console.names import MAX_FIRST_NAMES, format_names
from metalk8s_expand.platform.hints import Hint, build_command
from metalk8s_expand.platform.problems import Problem, to_problem
from metalk8s_expand.platform.ssh.host_keys import REVOKED_MARKER, format_known_name

# OpenSSH reads this file unless the roster names another GlobalKnownHostsFile.
SYSTEM_KNOWN_HOSTS = "/etc/ssh/ssh_known_hosts"
HASHED_NAME_PREFIX = "|1|"
# A hashed name or a wildcard has to be compared with every host. Beyond this many comparisons, the
# warning is not worth its time.
MAX_COMPARISONS = 100_000
# ``host_keys`` only accepts declared nodes.
UNDECLARED_ADVICE = (
    "Pass ssh='{host_key: KEY}', where KEY is the line in one of its /etc/ssh/ssh_host_*_key.pub"
)


def find_warnings(
    opts: Mapping[str, Any], settings: Settings, nodes: Iterable[NodeSpec]
) -> list[Problem]:
    """Return a warning that names the ``nodes`` for which any host key would be accepted."""
    option = roster.find_option_that_skips_host_keys(opts)
    if not option or settings.host_keys != HOST_KEYS_ACCEPT_NEW:
        return []
    shared = roster.build_settings(opts, settings)
    names = _list_unknown(nodes, shared)
    if not names:
        return []
    return [
        to_problem(
            Hint(
                f"nothing verifies the SSH host key of {format_names(names)}: it is not in"
                f" {shared.known_hosts}, the pillar has host_keys: {HOST_KEYS_ACCEPT_NEW}, and the"
                f" master has {option}. ",
                _advise_declaring(names),
            )
        )
    ]


def predict_rejections(
    opts: Mapping[str, Any], settings: Settings, nodes: Iterable[NodeSpec], is_declared: bool
) -> list[Problem]:
    """Return a warning that names the ``nodes`` whose login would fail for lack of a host key.

    The login can still succeed if the master's SSH configuration gives the host an alias.
    """
    if settings.host_keys == HOST_KEYS_ACCEPT_NEW:
        return []
    shared = roster.build_settings(opts, settings)
    names = _list_unknown(nodes, shared)
    if not names:
        return []
    message = Hint(
        f"the SSH host key of {format_names(names)} is neither declared nor in"
        f" {shared.known_hosts}, and a run rejects an unknown host. ",
        _advise_declaring(names) if is_declared else UNDECLARED_ADVICE,
    )
    return [Problem("host-key-unknown", message)]


def _advise_declaring(names: Sequence[str]) -> Hint:
    selection = [",".join(names)] if len(names) <= MAX_FIRST_NAMES else []
    return Hint(
        "Check the fingerprints, and declare ssh:host_key as shown by: ",
        build_command("host_keys", *selection),
    )


def _read_host_names(paths: Iterable[str]) -> set[str]:
    """Return the host names, hashed names and patterns that have a key in known_hosts files."""
    names: set[str] = set()
    for path in paths:
        with suppress(OSError):
            for line in Path(path).read_text(errors="replace").splitlines():
                fields = line.split()
                if len(fields) < 3 or fields[0].startswith(("#", REVOKED_MARKER)):
                    continue
                hosts = fields[1] if fields[0].startswith("@") else fields[0]
                names.update(hosts.split(","))
    return names


def _list_unknown(nodes: Iterable[NodeSpec], shared: roster.RosterSettings) -> list[str]:
    """Return the names of the nodes that have no key in the pillar or in a known_hosts file."""
    hosts = {
        node.name: format_known_name(node.ssh.host, node.ssh.port)
        for node in nodes
        if not node.ssh.host_key
    }
    if not hosts:
        return []
    known_names = _read_host_names([shared.known_hosts, shared.accepted_keys or SYSTEM_KNOWN_HOSTS])
    unlisted = [name for name, host in hosts.items() if host not in known_names]
    patterns = [name for name in known_names if set(name) & set("|*?")]
    if len(unlisted) * len(patterns) > MAX_COMPARISONS:
        return []
    return [
        name for name in unlisted if not any(_matches(hosts[name], pattern) for pattern in patterns)
    ]


def _matches(host: str, pattern: str) -> bool:
    if not pattern.startswith(HASHED_NAME_PREFIX):
        # Brackets enclose a host with a port. They are no character class.
        return fnmatchcase(host, pattern.replace("[", "[[]"))
    try:
        salt, digest = map(base64.b64decode, pattern.removeprefix(HASHED_NAME_PREFIX).split("|"))
    except ValueError:
        return False
    return hmac.digest(salt, host.encode(), "sha1") == digest
