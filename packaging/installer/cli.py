"""The ``install`` command: its arguments, its lock and its error reporting."""

import argparse
import contextlib
import fcntl
import os
from typing import Callable, Iterator, Sequence

from . import paths
from .errors import ExitCode, InstallError
from .host import Host
from .install import install
from .options import Options
from .output import print_error
from .uninstall import uninstall

DEFAULT_RESTART_TIMEOUT_S = 300

DESCRIPTION = """\
Install or upgrade metalk8s-expand in the Salt master of a MetalK8s bootstrap host.
Run it again after adding a MetalK8s archive, to cover the new saltenv.
A second run changes nothing, and an interrupted run is completed by the next one.
"""
EPILOG = """\
exit codes:
  0  success, or nothing to do
  1  a step failed; run the same command again
  2  invalid arguments
  3  the host, MetalK8s or the archive does not meet the requirements; nothing was changed
  5  a file was modified outside the installer, or conflicts with it; nothing was changed
  7  timed out
  9  a restart would interrupt running work, or another installer is running; nothing was changed
"""


def main(
    argv: Sequence[str], archive_directory: str, create_host: Callable[[str], Host] = Host
) -> int:
    """Install or uninstall the extension as ``argv`` requests, and return the exit code.

    ``archive_directory`` contains the extracted release archive. ``create_host`` is called with the
    value of ``--root``, and returns the object that accesses files, commands and the clock.
    """
    arguments = _parse_arguments(argv)
    options = Options(
        dry_run=arguments.check,
        overwrite=arguments.overwrite,
        restart_timeout_s=arguments.timeout,
        reactor=arguments.reactor,
    )
    host = create_host(arguments.root)
    os.umask(0o077)
    try:
        if os.geteuid() != 0:
            raise InstallError(
                ExitCode.REQUIREMENTS_NOT_MET, "root privileges are required: run sudo ./install"
            )
        with hold_lock(host):
            if arguments.uninstall:
                return uninstall(host, options)
            return install(host, options, archive_directory)
    except InstallError as error:
        for problem in error.problems:
            print_error(problem)
        return error.exit_code
    except OSError as error:
        print_error(f"{error}: fix this, then run the same command again")
        return ExitCode.FAILED
    except KeyboardInterrupt:
        print_error("interrupted: run the same command again to complete it")
        return ExitCode.FAILED


def _parse_arguments(argv: Sequence[str]) -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="install",
        description=DESCRIPTION,
        epilog=EPILOG,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("--check", action="store_true", help="show what would be done")
    modes = parser.add_mutually_exclusive_group()
    modes.add_argument("--uninstall", action="store_true", help="remove what was installed")
    modes.add_argument(
        "--reactor",
        action="store_const",
        const=True,
        help="let events from any minion add declared nodes; later runs keep this setting",
    )
    modes.add_argument(
        "--no-reactor", dest="reactor", action="store_const", const=False, help="undo --reactor"
    )
    parser.add_argument(
        "--overwrite",
        action="store_true",
        help=f"replace files modified outside the installer; copies go to {paths.BACKUP_DIR}",
    )
    parser.add_argument(
        "--timeout",
        type=int,
        default=DEFAULT_RESTART_TIMEOUT_S,
        metavar="S",
        help="seconds to wait for a restart or a Ready Pod (default: %(default)s)",
    )
    parser.add_argument("--root", default="", help=argparse.SUPPRESS)
    arguments = parser.parse_args(list(argv))
    if arguments.timeout < 1:
        parser.error("--timeout must be at least 1 second")
    return arguments


@contextlib.contextmanager
def hold_lock(host: Host) -> Iterator[None]:
    """Hold the lock that allows one installer at a time. Raise InstallError if it is taken."""
    lock_path = host.resolve(paths.LOCK_FILE)
    os.makedirs(os.path.dirname(lock_path), exist_ok=True)
    with open(lock_path, "w") as file:
        try:
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except OSError as error:
            raise InstallError(
                ExitCode.BUSY, "another installer is running on this host: wait for it to finish"
            ) from error
        yield
