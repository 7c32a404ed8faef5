"""Provide the Python interpreter for Salt: the hosts' Python, or one from an older Debian release.

Salt 3006 vendors a version of Tornado whose coroutines hang on Python 3.13. Its environment
therefore bundles an older interpreter, as Salt's official packages do. That interpreter is not part
of the hosts' base system.
"""

from __future__ import annotations

from metalk8s_lab.builders.chroot import Chroot
from metalk8s_lab.registries import DEBIAN, explain_download_errors

_SALT_VERSIONS_FOR_OLDER_PYTHON = ("3006.",)
_OLDER_VERSION = "3.11"
_HOSTS_VERSION = "3.13"
_SUITE = "bookworm"
_MIRROR = "http://deb.debian.org/debian"
_KEYRING = "/usr/share/keyrings/debian-archive-keyring.gpg"
# The hosts' own Python needs the same shared libraries, so the hosts have them.
_PACKAGES = (
    f"libpython{_OLDER_VERSION}-minimal",
    f"libpython{_OLDER_VERSION}-stdlib",
    f"python{_OLDER_VERSION}-minimal",
    f"python{_OLDER_VERSION}-venv",
    "python3-pip-whl",
    "python3-setuptools-whl",
)
_UNPACK_SCRIPT = """
set -e
echo "deb [signed-by=$1] $2 $3 main" > /etc/apt/sources.list
apt-get update -qq
mkdir /var/tmp/older && cd /var/tmp/older
suite=$3 home=$4 version=$5; shift 5
for package; do apt-get download -qq "$package/$suite"; done
for file in *.deb; do dpkg --extract "$file" /; done
# A link to a place that is there on Debian's hosts of that version only.
rm -f /usr/lib/python$version/sitecustomize.py
mkdir -p $home/bin $home/lib
cp -a /usr/bin/python$version $home/bin/
cp -a /usr/lib/python$version $home/lib/
"""


def _needs_older_python(salt_version: str) -> bool:
    return salt_version.startswith(_SALT_VERSIONS_FOR_OLDER_PYTHON)


def list_cache_inputs(salt_version: str) -> list[object]:
    """Return the values that identify the older Python that is bundled with this Salt version.

    They are part of the cache key of Salt's virtualenv. The list is empty if this version runs on
    the hosts' Python.
    """
    if not _needs_older_python(salt_version):
        return []
    return [_OLDER_VERSION, _SUITE, _MIRROR, _PACKAGES, _UNPACK_SCRIPT]


def install(system: Chroot, salt_version: str, prefix: str) -> str:
    """Install a suitable Python, and return the command with which to create Salt's virtualenv.

    If this version of Salt needs an older Python, it is installed below ``prefix``.
    """
    if not _needs_older_python(salt_version):
        # Some dependencies of newer Salt versions have no wheel and need a compiler.
        system.install("gcc", "libc6-dev", "python3-dev", "python3-venv")
        return "python3"
    unpack = [
        "sh",
        "-c",
        _UNPACK_SCRIPT,
        "unpack",
        _KEYRING,
        _MIRROR,
        _SUITE,
        prefix,
        _OLDER_VERSION,
        *_PACKAGES,
    ]
    with explain_download_errors(f"Python {_OLDER_VERSION}", DEBIAN):
        system.run(*unpack, timeout=600)
    return f"{prefix}/bin/python{_OLDER_VERSION}"


def get_library_directory_name(salt_version: str) -> str:
    """Return the name of the virtualenv's directory below lib/, such as ``python3.13``."""
    version = _OLDER_VERSION if _needs_older_python(salt_version) else _HOSTS_VERSION
    return f"python{version}"
