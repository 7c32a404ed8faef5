"""etcd: its client, the quorum rules, learners and snapshots.

Start at ``quorum``, which decides whether a membership change is safe, and does no I/O. Its input
comes from ``client``, whose responses become the types in ``members``. ``learner`` combines the
two to add and promote a member. Before a run's first change, ``snapshots`` saves a backup.
"""
