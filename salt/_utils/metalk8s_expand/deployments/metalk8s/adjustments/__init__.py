"""Adjustments: changes to how MetalK8s's ``deploy_node`` runs, which protect the running cluster.

``known_states`` is the table of the states concerned. ``inspection`` renders the SLS, compares it
with that table, and decides what a run skips, postpones or does beforehand.
"""
