"""Write and parse the Node annotations that tell the Salt master how to reach a host over SSH.

The code that builds Node manifests and the salt-ssh roster that reads them share this module, so
that they cannot disagree.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import TypeVar

from metalk8s_expand.cluster.nodes.spec import DEFAULT_KEY_DIRECTORY, KEY_NAME, SshSpec
from metalk8s_expand.platform.errors import InvalidField, SettingsError
from metalk8s_expand.platform.messages import Command, Hint
from metalk8s_expand.platform.parsing import scalars

_T = TypeVar("_T")


PREFIX = "metalk8s.scality.com/"
HOST = f"{PREFIX}ssh-host"
PORT = f"{PREFIX}ssh-port"
USER = f"{PREFIX}ssh-user"
KEY_PATH = f"{PREFIX}ssh-key-path"
SUDO = f"{PREFIX}ssh-sudo"
HOST_KEY = f"{PREFIX}ssh-host-key"
KEYS = (HOST, PORT, USER, KEY_PATH, SUDO, HOST_KEY)
# The annotations that MetalK8s's roster reads too, by field of ``SshSpec``.
ROSTER_KEYS = {"host": HOST, "port": PORT, "user": USER, "key_path": KEY_PATH, "sudo": SUDO}

# The parser and the default of each annotation whose value can be spelled in several ways.
_PARSERS_AND_DEFAULTS: Mapping[str, tuple[Callable[[object], object], object]] = {
    HOST: (scalars.host, None),
    PORT: (scalars.port_text, SshSpec.port),
    USER: (scalars.user, SshSpec.user),
    SUDO: (scalars.boolean, False),
}


def build_annotations(ssh: SshSpec, node_name: str) -> dict[str, str]:
    """Return the Node annotations that describe how to reach the host over SSH.

    The key path and the host are always set, as in MetalK8s's template. The others are set only if
    they differ from the default. This matters for sudo: MetalK8s's roster treats any value of that
    annotation as true, including "false":
    https://github.com/scality/metalk8s/blob/128.0.1/salt/_roster/kubernetes_nodes.py#L48
    """
    annotations = {KEY_PATH: ssh.key_path, HOST: ssh.host or node_name}
    if ssh.sudo:
        annotations[SUDO] = "true"
    if ssh.port != SshSpec.port:
        annotations[PORT] = str(ssh.port)
    if ssh.user != SshSpec.user:
        annotations[USER] = ssh.user
    if ssh.host_key is not None:
        annotations[HOST_KEY] = ssh.host_key
    return annotations


def are_equivalent(key: str, current: object, desired: object) -> bool:
    """Return whether two values of an annotation have the same meaning. None means absent.

    MetalK8s's UI writes default values explicitly, which is equivalent to omitting them.
    """
    if key not in _PARSERS_AND_DEFAULTS:
        return current == desired
    parse, default = _PARSERS_AND_DEFAULTS[key]
    try:
        current_value = default if current is None else parse(current)
        desired_value = default if desired is None else parse(desired)
    except scalars.InvalidValueError:
        return False
    return current_value == desired_value


def implies_sudo(annotations: Mapping[str, object]) -> bool:
    """Return whether MetalK8s's roster logs in as an ordinary user, and becomes root with sudo.

    It does for any non-empty value, even "false". root is left out, because it needs no sudo.
    """
    return bool(annotations.get(SUDO)) and annotations.get(USER, SshSpec.user) != SshSpec.user


def parse_annotations(
    name: str, annotations: object, key_directory: str = DEFAULT_KEY_DIRECTORY
) -> SshSpec:
    """Raises a SettingsError that lists every missing or invalid annotation."""
    problems: list[InvalidField] = []
    values = annotations if isinstance(annotations, Mapping) else {}

    def parse_value(key: str, parse: Callable[[object], _T], default: _T) -> _T:
        if key not in values:
            return default
        try:
            return parse(values[key])
        except scalars.InvalidValueError as error:
            problems.append(InvalidField(f"{name}:{key}", values[key], error.message, error.hint))
            return default

    if HOST not in values:
        hint = Hint(
            "declare the node, or run on the bootstrap node: ",
            Command(f"kubectl annotate node {name} {HOST}=ADDRESS"),
        )
        actual = sorted(map(str, values)) if isinstance(annotations, Mapping) else annotations
        problems.append(InvalidField(f"{name}:{HOST}", actual, "is missing", hint))
    ssh = SshSpec(
        host=parse_value(HOST, scalars.host, name),
        port=parse_value(PORT, scalars.port_text, SshSpec.port),
        user=parse_value(USER, scalars.user, SshSpec.user),
        key_path=parse_value(
            KEY_PATH, scalars.key_path(key_directory), f"{key_directory}/{KEY_NAME}"
        ),
        sudo=implies_sudo(values) or parse_value(SUDO, scalars.boolean, False),
        host_key=parse_value(HOST_KEY, scalars.host_key, None),
    )
    if problems:
        raise SettingsError(
            "the SSH annotations of the Node are invalid",
            code="invalid-ssh-annotations",
            node=name,
            problems=problems,
        )
    return ssh
