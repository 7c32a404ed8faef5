"""The exception that stops the assembly of the runtime."""


class RuntimeBuildError(Exception):
    """A package cannot be downloaded, or the runtime would not work on a supported master."""
