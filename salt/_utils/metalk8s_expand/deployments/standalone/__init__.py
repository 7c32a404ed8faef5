"""The standalone deployment: set up nodes from a Salt master that does not have MetalK8s.

This is the Python code behind the SLS files in ``salt/orchestrate`` and ``salt/roles``. Start at
``salt/orchestrate/deploy_node.sls``. On the master, ``orchestration_data`` feeds its Jinja,
``minion_install`` sends ``minion_script`` to the new host, and ``node_pillar`` builds the minion's
pillar. The states of the roles then run the code in ``host`` on that minion.

A run sees all this only through ``deployment``.
"""
