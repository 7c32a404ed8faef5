"""Work that no single deployment can do, because it spans several saltenvs or has none.

Each module serves one need of the higher tiers, except for those that update the API proxies. For
these, start at ``proxy_update``, which calls the deployments. They split the nodes into batches,
and label the Nodes that are still outdated, with ``stale_proxies``.
"""
