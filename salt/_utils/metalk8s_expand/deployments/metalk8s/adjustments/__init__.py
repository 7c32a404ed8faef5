"""Adjustments: changes to how MetalK8s's ``deploy_node`` runs, which protect the running cluster.

A run skips the kill of the controller managers, restarts CoreDNS once at its end, uncordons a node
only once it is verified, and adds an etcd member as a learner first. It can also prepare a host.

``known_states`` is the table of the states concerned. ``inspection`` renders the SLS and compares
it with that table, and ``host_states`` picks the states that a preparation can run.
"""
