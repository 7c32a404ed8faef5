"""The standalone deployment: set up nodes from a Salt master that does not have MetalK8s.

This is the Python code behind the SLS files in ``salt/orchestrate`` and ``salt/roles``.
"""
