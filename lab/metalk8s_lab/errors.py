"""The exception for expected failures in the lab."""


class LabError(Exception):
    """A failure that the user can act on; the command line prints it without a traceback."""
