"""The journal: the ConfigMap that records a run's progress."""
