"""Cordon a departing node and move its Pods.

Start at ``steps``, which builds on ``runs.drain``. For a dead node, ``out_of_service`` releases the
Pods and volumes.
"""
