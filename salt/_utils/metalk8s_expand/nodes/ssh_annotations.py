"""Write and parse the SSH annotations of a Node.

The manifest and the roster share this module, so that they cannot disagree.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import TypeVar

from metalk8s_expand.errors import InvalidField, SettingsError
from metalk8s_expand.nodes.spec import DEFAULT_KEY_DIRECTORY, KEY_NAME, SshSpec
from metalk8s_expand.parsing import scalars

_T = TypeVar("_T")


PREFIX = "metalk8s.scality.com/"
HOST = f"{PREFIX}ssh-host"
PORT = f"{PREFIX}ssh-port"
USER = f"{PREFIX}ssh-user"
KEY_PATH = f"{PREFIX}ssh-key-path"
SUDO = f"{PREFIX}ssh-sudo"
HOST_KEY = f"{PREFIX}ssh-host-key"
# This project owns all of them: a registration removes each one that is not declared.
KEYS = (HOST, PORT, USER, KEY_PATH, SUDO, HOST_KEY)

# How annotations are parsed that have several texts for one value, and their default.
_DEFAULTS: Mapping[str, tuple[Callable[[object], object], object]] = {
    HOST: (scalars.host, None),
    PORT: (scalars.port_text, SshSpec.port),
    USER: (scalars.user, SshSpec.user),
    SUDO: (scalars.boolean, False),
}


def build_annotations(ssh: SshSpec, node_name: str) -> dict[str, str]:
    """Return the annotations for this SSH access.

    Key and host are always set, as in MetalK8s's template; the rest only if not default.
    MetalK8s's roster takes every text of the annotation for sudo as yes, ``false`` included.
    """
    optional = {
        SUDO: "true" if ssh.sudo else None,
        PORT: str(ssh.port) if ssh.port != SshSpec.port else None,
        USER: ssh.user if ssh.user != SshSpec.user else None,
        HOST_KEY: ssh.host_key,
    }
    return {
        KEY_PATH: ssh.key_path,
        HOST: ssh.host or node_name,
        **{key: value for key, value in optional.items() if value is not None},
    }


def are_equivalent(key: str, current: object, wanted: object) -> bool:
    """Return whether two values of an annotation mean the same; None is an absent annotation.

    MetalK8s's UI also writes the values that are the default without an annotation. They mean the
    same to this project.
    """
    if key not in _DEFAULTS:
        return current == wanted
    parse, default = _DEFAULTS[key]
    try:
        known = default if current is None else parse(current)
        return known == (default if wanted is None else parse(wanted))
    except scalars.InvalidValueError:
        return False


def parse_annotations(
    name: str, annotations: object, key_directory: str = DEFAULT_KEY_DIRECTORY
) -> SshSpec:
    """Return the SSH access that the annotations of this Node describe.

    Raise SettingsError that lists all problems of the annotations.
    """
    problems: list[InvalidField] = []
    values = annotations if isinstance(annotations, Mapping) else {}

    def take(key: str, parse: Callable[[object], _T], default: _T) -> _T:
        if key not in values:
            return default
        try:
            return parse(values[key])
        except scalars.InvalidValueError as error:
            problems.append(InvalidField(f"{name}:{key}", values[key], error.message, error.remedy))
            return default

    if HOST not in values:
        remedy = f"kubectl annotate node {name} {HOST}=ADDRESS, or declare the node in the pillar"
        found = sorted(map(str, annotations)) if isinstance(annotations, Mapping) else annotations
        problems.append(InvalidField(f"{name}:{HOST}", found, "is missing", remedy))
    ssh = SshSpec(
        host=take(HOST, scalars.host, name),
        port=take(PORT, scalars.port_text, SshSpec.port),
        user=take(USER, scalars.user, SshSpec.user),
        key_path=take(KEY_PATH, scalars.key_path(key_directory), f"{key_directory}/{KEY_NAME}"),
        sudo=take(SUDO, scalars.boolean, False),
        host_key=take(HOST_KEY, scalars.host_key, None),
    )
    if problems:
        raise SettingsError(
            "the SSH annotations of the Node are invalid", node=name, problems=problems
        )
    return ssh
