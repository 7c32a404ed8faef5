"""The ConfigMap that stores the queued requests to add nodes, with one key for each node."""

from metalk8s_expand.platform.kubernetes.metadata import SYSTEM_NAMESPACE

NAMESPACE = SYSTEM_NAMESPACE
CONFIG_MAP_NAME = "metalk8s-expand-queue"
