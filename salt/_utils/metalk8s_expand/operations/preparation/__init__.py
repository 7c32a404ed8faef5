"""Run only the ``prepare`` step of an expansion, ahead of time. Start with ``workflow``."""
