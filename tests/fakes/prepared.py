"""Leave on a fake master what the ``prepare`` step does."""

from __future__ import annotations

from metalk8s_expand.cluster.config import settings
from metalk8s_expand.cluster.hosts import prepared_hosts


def record_preparation(context, pillar, name, key="key"):
    """Without a minion ``key``, the preparation was interrupted before accepting one."""
    node = settings.parse(pillar).node(name)
    prepared_hosts.mark_started(context, node, None)
    if key:
        context.keys().add(name, key)
        prepared_hosts.mark_finished(context, node, None)
