"""The journal: the ConfigMap that records a run's progress.

Start at ``record``, which describes each field and selects those that the next run inherits. The
holder of the lock changes it through ``writer``, and any process can follow it through ``reader``.
docs/dev/design.md says when each inherited field is written and cleared.
"""
