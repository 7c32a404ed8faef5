"""Adjustments: changes to how MetalK8s's ``deploy_node`` runs, which protect the running cluster.

This package decides which states a run skips or postpones, and whether it adds a learner first.
MetalK8s's states change between releases, so start at ``inspection``, which renders the SLS.
``state_calls`` reduces its states to the functions that they call. From those, ``rules`` picks the
states to adjust, and ``host_states`` the ones that a preparation can run.
"""
