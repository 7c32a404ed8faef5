"""Cordon a node and evict its Pods.

Start at ``steps``, which evicts through ``api``, and asks ``blocked_pods`` why a Pod stays. For a
dead node, ``out_of_service`` releases the Pods and volumes. The plan uses ``placement`` and
``volumes`` to predict what the departure of a node would strand.
"""
