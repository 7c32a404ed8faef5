"""Refuse a Salt or a Python that is too old, in the grammar of Python 3.6.

The Salt master of a MetalK8s before 134 runs Python 3.6, which cannot import the rest of the
library. The runner plugin therefore imports this file first.
"""

import sys

OLDEST_SALT = 3006
OLDEST_PYTHON = (3, 10)
# Before these releases a minion can pass as another, and get the certificates of its node.
FIXED_SALT = {3006: (3006, 12), 3007: (3007, 4)}


def describe_vulnerability(salt_version: "tuple[int, ...]" = ()) -> str:
    """Return the problem of a Salt with a known flaw, or an empty string.

    ``salt_version`` is a version such as ``(3006, 9)``, by default that of this Salt.
    """
    import salt.version

    salt_version = salt_version or salt.version.__version_info__
    fixed = FIXED_SALT.get(salt_version[0], salt_version)
    if salt_version >= fixed:
        return ""
    found, wanted = (".".join(map(str, version[:2])) for version in (salt_version, fixed))
    return (
        f"Salt {found} lets a minion pass as another (CVE-2024-38822), so it can get the"
        f" certificates of another node: upgrade the master to Salt {wanted} or newer"
    )


def describe_unsupported(
    salt_version: int, python: "tuple[int, int]" = sys.version_info[:2]
) -> str:
    """Return one sentence with the reason to refuse this Salt or Python, or an empty string.

    ``salt_version`` is Salt's major version, such as 3006.
    """
    found = []
    if salt_version < OLDEST_SALT:
        found.append(f"Salt {salt_version}")
    if python < OLDEST_PYTHON:
        found.append(f"Python {python[0]}.{python[1]}")
    if not found:
        return ""
    oldest = f"Salt {OLDEST_SALT} and Python {OLDEST_PYTHON[0]}.{OLDEST_PYTHON[1]} or newer"
    return (
        f"metalk8s_expand needs {oldest}, and this master has {' and '.join(found)}:"
        " use it on MetalK8s 134 or newer"
    )
