"""What ``check_ssh`` and ``host_keys`` report about one host."""

from __future__ import annotations

from typing import Literal, TypedDict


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
