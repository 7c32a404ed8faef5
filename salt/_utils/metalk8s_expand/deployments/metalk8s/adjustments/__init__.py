"""Adjustments: changes to how MetalK8s's ``deploy_node`` runs, which protect the running cluster.

A run skips or postpones the disruptive states of that orchestration, and adds etcd members as
learners first.
"""
