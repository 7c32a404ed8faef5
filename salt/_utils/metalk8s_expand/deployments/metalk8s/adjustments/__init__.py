"""Adjustments: changes to how MetalK8s's ``deploy_node`` runs, which protect the running cluster.

This package decides which states a run skips or postpones, and whether it adds a learner first.
"""
