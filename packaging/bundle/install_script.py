#!/bin/sh
""":"
# A minimal Rocky 8 only has platform-python. MetalK8s adds the Python that comes with Salt.
for python in /usr/libexec/platform-python python3 /opt/saltstack/salt/bin/python3; do
    command -v "$python" >/dev/null 2>&1 && exec "$python" -I -B "$0" "$@"
done
echo "install: this host has no Python: dnf install python3, then run the same command again" >&2
exit 3
"""

# This file is the `install` command of the archive. The shell runs the lines above, which start
# Python on the same file. Python verifies the `installer` package next to it, and then runs it.
# Like that package, it must work on Python 3.6 with only the standard library.

import hashlib
import importlib
import importlib.util
import os
import re
import sys
from typing import Callable, Dict, Sequence

PACKAGE = "installer"
# ExitCode.REQUIREMENTS_NOT_MET, which cannot be imported from a damaged package.
EXIT_DAMAGED_ARCHIVE = 3


class DamagedArchiveError(Exception):
    """The installer cannot be loaded. The message names the files at fault."""


def read_checksums(directory: str) -> Dict[str, str]:
    """Return the SHA-256 digests that SHA256SUMS lists, by file name."""
    try:
        with open(os.path.join(directory, "SHA256SUMS"), encoding="utf-8") as file:
            lines = file.read().splitlines()
    except (OSError, ValueError) as error:
        raise DamagedArchiveError("SHA256SUMS") from error

    checksums = {}
    for line in lines:
        match = re.fullmatch(r"([0-9a-f]{64})  (.+)", line)
        if not match:
            raise DamagedArchiveError("SHA256SUMS")
        checksums[match.group(2)] = match.group(1)
    return checksums


def has_digest(path: str, digest: str) -> bool:
    """Return whether a file is readable and has the given SHA-256 digest."""
    try:
        with open(path, "rb") as file:
            return hashlib.sha256(file.read()).hexdigest() == digest
    except (OSError, ValueError):
        return False


def verify_package(directory: str) -> None:
    """Raise DamagedArchiveError if a module of the installer is missing or modified.

    The installer verifies the other files itself, because --uninstall does not need them.
    """
    checksums = read_checksums(directory)
    modules = sorted(name for name in checksums if name.startswith(PACKAGE + "/"))
    if not modules:
        raise DamagedArchiveError("SHA256SUMS")
    damaged = [
        name for name in modules if not has_digest(os.path.join(directory, name), checksums[name])
    ]
    if damaged:
        raise DamagedArchiveError(", ".join(damaged))


def load_installer(directory: str) -> Callable[[Sequence[str], str], int]:
    """Import the installer and return its main function.

    The directory is not added to sys.path, where a stray file could shadow the standard library.
    """
    init_file = os.path.join(directory, PACKAGE, "__init__.py")
    spec = importlib.util.spec_from_file_location(PACKAGE, init_file)
    assert spec is not None and spec.loader is not None
    package = importlib.util.module_from_spec(spec)
    sys.modules[PACKAGE] = package
    try:
        spec.loader.exec_module(package)
        cli = importlib.import_module(PACKAGE + ".cli")
    except (ImportError, OSError, SyntaxError) as error:
        # A truncated SHA256SUMS does not list every module, so some may not have been verified.
        raise DamagedArchiveError(str(error)) from error
    installer_main: Callable[[Sequence[str], str], int] = cli.main
    return installer_main


def main() -> int:
    """Run the installer of the archive that contains this file, and return its exit code."""
    directory = os.path.dirname(os.path.realpath(__file__))
    try:
        verify_package(directory)
        installer_main = load_installer(directory)
    except DamagedArchiveError as error:
        print(
            f"install: the archive in {directory} is incomplete or damaged: {error}: "
            "verify its SHA-256 checksum, then extract it again with tar",
            file=sys.stderr,
        )
        return EXIT_DAMAGED_ARCHIVE
    return installer_main(sys.argv[1:], directory)


if __name__ == "__main__":
    sys.exit(main())
