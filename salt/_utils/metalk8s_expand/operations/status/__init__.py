"""Read and render what ``status``, ``health`` and ``logs`` show.

``commands/status.py`` and ``health`` start from the ``overview``, and build one of the ``results``,
which ``render`` prints.
"""
