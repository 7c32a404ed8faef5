"""etcd: its client, the quorum rules, learners and snapshots."""
