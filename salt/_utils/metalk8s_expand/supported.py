"""Detect a Salt or Python version that is too old. This file must stay valid Python 3.6.

Before MetalK8s 134, the Salt master runs Python 3.6, which cannot import the rest of the library.
The runner plugin therefore imports this module first.
"""

import sys

from metalk8s_expand.platform.salt.in_process.dispatch import is_outside_salt

MIN_SALT = 3006
MIN_PYTHON = (3, 10)
# Before these releases a minion can impersonate another and obtain that node's certificates.
FIXED_SALT = {3006: (3006, 12), 3007: (3007, 4)}


def read_salt_version() -> str:
    import salt.version

    return _format_version(salt.version.__version_info__)


def describe_vulnerability(salt_version: "tuple[int, ...]" = ()) -> "str | None":
    """Return a warning if this Salt release is affected by CVE-2024-38822, or else None.

    ``salt_version`` is a tuple such as ``(3006, 9)``. It defaults to the running version.
    """
    import salt.version

    salt_version = salt_version or salt.version.__version_info__
    if salt_version[0] < MIN_SALT:
        return (
            f"Salt {_format_version(salt_version)} lets a minion impersonate another"
            " (CVE-2024-38822), and has no fix; upgrade to MetalK8s 134 when you can, because it"
            " is the first release with a newer Salt"
        )
    fixed_version = FIXED_SALT.get(salt_version[0], salt_version)
    if salt_version >= fixed_version:
        return None
    return (
        f"Salt {_format_version(salt_version)} lets a minion impersonate another (CVE-2024-38822)"
        " and obtain that node's certificates: upgrade the master to Salt"
        f" {_format_version(fixed_version)} or newer"
    )


def describe_unsupported(
    salt_version: int, python: "tuple[int, int]" = sys.version_info[:2]
) -> "str | None":
    """Return why this Salt or Python version is not supported, or None if both are.

    ``salt_version`` is Salt's major version, such as 3006.
    """
    too_old = []
    # The archive for Salt 3002 runs the library outside Salt, under a Python of its own.
    if salt_version < MIN_SALT and not is_outside_salt():
        too_old.append(f"Salt {salt_version}")
    if python < MIN_PYTHON:
        too_old.append(f"Python {_format_version(python)}")
    if not too_old:
        return None
    required = f"Salt {MIN_SALT} and Python {_format_version(MIN_PYTHON)} or newer"
    return (
        f"metalk8s_expand needs {required}, and this master has {' and '.join(too_old)}:"
        " on MetalK8s 128 to 133, install the archive whose name ends in salt3002.tar.gz"
    )


def _format_version(version: "tuple[int, ...]") -> str:
    return ".".join(map(str, version[:2]))
