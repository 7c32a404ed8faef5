"""The JSON results of the ``check_ssh`` and ``host_keys`` commands."""

from __future__ import annotations

from typing import Literal, TypedDict

from metalk8s_expand.platform.errors import ErrorData
from metalk8s_expand.platform.problems import ProblemData


class _RequiredHostData(TypedDict):
    # The duration of the SSH call.
    seconds: float
    # The version of the host's Python.
    python: str
    # The path of that Python.
    interpreter: str


class ReachableHostData(_RequiredHostData, total=False):
    """A host on which salt-ssh will work."""

    # Set if that Python is too old, but the master's pre-flight script will install a newer one.
    note: str


class CheckSshData(TypedDict):
    """The JSON result of ``check_ssh``, which tests whether salt-ssh will work on each host.

    Hosts are keyed by node name.
    """

    reached: dict[str, ReachableHostData]
    unreachable: dict[str, ErrorData]
    warnings: list[str]
    warning_details: list[ProblemData]
    retcode: int


class HostKeyData(TypedDict):
    """One SSH host key."""

    type: str
    # The key in the format of the pillar's ssh:host_key.
    key: str
    fingerprint: str


class ScannedHostData(TypedDict):
    """The SSH host keys that one host presents."""

    host: str
    port: int
    # "same" if the host key in the pillar is one of ``keys``, else "other". None if unset.
    declared: Literal["same", "other"] | None
    # Whether its minion vouches for the first key, and no declared or known key contradicts it.
    verified: bool
    keys: list[HostKeyData]
    # The node's pillar entry with the first key filled in, as one line of YAML.
    line: str


class HostKeysData(TypedDict):
    """The JSON result of ``host_keys``, which fetches each host's SSH host keys.

    Hosts are keyed by node name.
    """

    # Whether the key of every host in ``hosts`` is verified.
    verified: bool
    hosts: dict[str, ScannedHostData]
    unreachable: dict[str, ErrorData]
    retcode: int
