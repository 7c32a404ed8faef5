"""Clients for Kubernetes, Salt and SSH, and shared basics: errors, clocks, parsing and output.

The clients only talk to these systems. Higher tiers decide what to change in the cluster.

Start with what all tiers use. In ``messages``, a message is data with a code, a node and commands,
and only ``console`` lays it out. The class of an exception in ``errors`` sets the exit code.
Waiting goes through ``clock``, so that tests can replace it.
"""
