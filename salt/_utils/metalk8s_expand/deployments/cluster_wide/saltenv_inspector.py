"""Inspect the saltenvs for ``status``, within a time limit.

Rendering takes seconds, and a template or an external pillar can block indefinitely. Each saltenv
is therefore rendered in a child process, while ``status`` reads the cluster.
"""

from __future__ import annotations

import logging
from functools import partial

from metalk8s_expand.cluster.config.settings import Settings
from metalk8s_expand.cluster.context import ClusterContext
from metalk8s_expand.deployments import detection
from metalk8s_expand.deployments.interface.saltenv_status import SaltenvData
from metalk8s_expand.deployments.metalk8s.adjustments.inspection import Inspection
from metalk8s_expand.deployments.metalk8s.saltenvs import describe_saltenv, inspect_saltenv
from metalk8s_expand.platform.child_process import ChildCall
from metalk8s_expand.platform.clock import Clock
from metalk8s_expand.platform.errors import ExpandError, UnreachableError
from metalk8s_expand.platform.salt import saltenv

log = logging.getLogger(__name__)

# For all saltenvs together.
TIMEOUT_S = 20


class SaltenvInspector:
    """Inspects all MetalK8s saltenvs in the background. The caller must ``close`` it."""

    def __init__(self, cluster: ClusterContext, settings: Settings, clock: Clock) -> None:
        self._clock = clock
        self._deadline = clock.monotonic() + TIMEOUT_S
        self._children = {
            version: ChildCall(
                partial(inspect_saltenv, cluster, settings, version), calls_salt=True
            )
            for version in _list_versions(cluster)
        }

    def collect(self) -> dict[str, SaltenvData]:
        """Wait for the results, and return them by saltenv. Call this only once."""
        return {
            saltenv.format_saltenv(version): describe_saltenv(version, self._wait_for(child))
            for version, child in self._children.items()
        }

    def close(self) -> None:
        for child in self._children.values():
            child.cancel()

    def _wait_for(self, child: ChildCall[Inspection]) -> Inspection:
        if not child.is_done(wait_s=max(self._deadline - self._clock.monotonic(), 0)):
            reason = f"{saltenv.ORCHESTRATION} did not render within {TIMEOUT_S} s"
            return Inspection(reason=reason, has_failed=True)
        try:
            return child.result()
        except ExpandError as error:
            return Inspection(reason=error.message, has_failed=True)


def _list_versions(cluster: ClusterContext) -> list[str]:
    """Return the version of each saltenv that has MetalK8s's own deployment."""
    try:
        names = [name for name in cluster.files.saltenvs() if name.startswith(saltenv.PREFIX)]
        versions = [name.removeprefix(saltenv.PREFIX) for name in names]
        return [version for version in versions if detection.is_metalk8s(cluster, version)]
    except UnreachableError as error:
        log.warning("cannot list the saltenvs: %s", error.message)
        return []
