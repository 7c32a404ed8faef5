"""What this extension knows about MetalK8s. Start at ``deployment``, which calls the others.

- To add a node, ``adjustments`` decides how ``deploy_node`` runs, and ``preparation`` and
  ``host_check`` run parts of it ahead of time. ``leftovers`` clears what an earlier attempt has
  left on the host, and ``dependents`` lists what is left to the operator.
- When the API servers change, ``proxies`` finds the outdated API proxies. ``proxy_reload`` reloads
  them, or else has ``proxy_restart`` restart them.
- To remove a node, ``cluster_wide/removal.py`` uses ``dependents``, ``registry`` and
  ``references``.
"""
