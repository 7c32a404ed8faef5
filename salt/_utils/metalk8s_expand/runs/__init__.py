"""Code shared by every run, that is, by every command execution that adds or removes nodes.

It provides the lock (a Lease that allows one run at a time), the journal (a ConfigMap that records
a run's progress), the execution of steps, progress output and reports.
"""
