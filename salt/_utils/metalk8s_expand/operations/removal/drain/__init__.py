"""Cordon a node and evict its Pods.

Start at ``steps``, which builds on ``cluster.workloads``. For a dead node, ``out_of_service``
releases the Pods and volumes. The plan uses ``volumes`` to predict what a departure would strand.
"""
