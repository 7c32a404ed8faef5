"""What every run shares: the lock, the journal, steps and their scheduler, output and reports.

Start at ``context``. A ``RunContext`` joins the lock from ``locking``, the ``journal`` and the
progress ``output``, and its clock renews the Lease and writes the journal while the run waits.
Before a run changes anything, ``orphaned_jobs`` deals with the Salt jobs that the journal still
lists. ``plans`` defines what ``plan=DIGEST`` approves, and ``approvals`` enforces it.

``operation`` runs one node's ``steps``, and records each in the journal. A step that waits is a
generator, so ``scheduler`` can interleave the nodes in one thread. An operation ends in a
result, which ``reports`` saves and renders.
"""
