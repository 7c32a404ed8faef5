"""etcd: its API and its snapshots."""
