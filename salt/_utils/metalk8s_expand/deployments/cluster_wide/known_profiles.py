"""The host profiles for code that has no saltenv to resolve, such as a minion's."""

from __future__ import annotations

from metalk8s_expand.deployments.metalk8s import host_profile as metalk8s
from metalk8s_expand.deployments.standalone import host_profile as standalone

DEFAULT_PROFILE = standalone.PROFILE
ALL_PROFILES = (standalone.PROFILE, metalk8s.PROFILE)
