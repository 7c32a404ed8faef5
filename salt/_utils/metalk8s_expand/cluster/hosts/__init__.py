"""Reach and identify the cluster's hosts.

Start at ``roster``, which turns a node's SSH settings into the options for both salt-ssh and our
own SSH calls. Trust goes both ways: ``minion_key`` verifies a minion's key over SSH, and a minion
can vouch for its SSH host key.

A host may have no Node. ``prepared_hosts``, ``undeclared_nodes`` and ``abandoned_hosts`` therefore
keep records about such hosts in the master's cache. ``duplicates`` uses the last of these to
recognize a host that has come back.

``verdict`` decides from an observation which node a machine is, and whether a node is alive.
"""
