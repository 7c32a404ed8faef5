"""The installer's exit codes and its exception."""

import enum


class ExitCode(enum.IntEnum):
    """The documented exit codes. argparse adds 2, for invalid arguments."""

    SUCCESS = 0
    # A step failed. Running the command again resumes the work.
    FAILED = 1
    # The host, its MetalK8s version or the archive is unsuitable.
    REQUIREMENTS_NOT_MET = 3
    # A file was modified outside the installer, or contradicts the installation.
    CONFLICT = 5
    # A container did not come back in time after a restart.
    TIMEOUT = 7
    # A restart would interrupt running work, or another installer is running.
    BUSY = 9


class InstallError(Exception):
    """An error that stops the installer. Each problem is printed on a line of its own."""

    def __init__(self, exit_code: ExitCode, *problems: str) -> None:
        super().__init__("; ".join(problems))
        self.exit_code = exit_code
        self.problems = problems
