"""The read-only commands: ``status``, ``health``, ``logs`` and ``report``."""
