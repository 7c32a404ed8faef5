"""The journal: the ConfigMap that records a run's progress.

Start at ``record``, which has the facts about a node, and how they are stored and inherited. The
holder of the lock changes it through ``writer``, and any process can follow it through ``reader``.
docs/dev/design.md says when each inherited field is written and cleared.
"""
