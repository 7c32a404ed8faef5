"""Read and render the results of ``status``, ``health`` and ``logs``.

Start at ``reader``, which fetches the cluster's objects for ``overview`` to summarize.
``health`` and ``commands/status.py`` assemble the ``results``, and ``render`` prints them.
"""
