"""Monitor the startup of this host's etcd member, and restart a learner that is stalled."""

from __future__ import annotations

import http.client
import logging
import os
import signal
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path

from metalk8s_expand.platform.clock import Clock

log = logging.getLogger(__name__)

# etcd serves its metrics here as soon as it starts, before it serves clients.
METRICS_ENDPOINT = ("127.0.0.1", 2381)
METRICS_TIMEOUT_S = 1.0
MAX_METRICS_BYTES = 4 << 20
PROC = Path("/proc")
# A proposal normally takes milliseconds. The delay keeps a slow one from causing a restart.
STALL_THRESHOLD_S = 0.25
# A startup that takes longer has a problem, which the other members may be able to report.
GRACE_PERIOD_S = 10.0
# A learner whose link is slower than the cluster's writes would receive data forever.
MAX_CATCH_UP_S = 3600.0

_METRIC_PREFIX = "etcd_"


@dataclass(frozen=True)
class StartupStatus:
    """The startup progress of an etcd member, according to its metrics."""

    # The member does not serve clients yet, so a request to it would block. A busy voter may
    # briefly give the same impression.
    starting: bool = False
    # The member is a learner that waits for an entry that it has already received in a snapshot.
    stalled: bool = False
    # The size of the Raft messages that the process has received.
    received_bytes: int = 0


class LocalServer:
    """The etcd process on this host, identified by the configuration file on its command line."""

    def __init__(self, config: str) -> None:
        self._command = ["etcd", f"--config-file={config}"]

    def read_status(self) -> StartupStatus:
        """Fetch the metrics, and return the startup progress that they show.

        A process whose metrics are unavailable counts as starting: etcd opens its client port
        before its metrics port, and a client request could block for the whole startup.
        """
        connection = http.client.HTTPConnection(*METRICS_ENDPOINT, timeout=METRICS_TIMEOUT_S)
        try:
            connection.request("GET", "/metrics")
            body = connection.getresponse().read(MAX_METRICS_BYTES)
        except (OSError, http.client.HTTPException):
            return StartupStatus(starting=True)
        finally:
            connection.close()
        return parse_startup_status(body.decode(errors="replace"))

    def terminate(self) -> bool:
        """Send SIGTERM to the local etcd, which the kubelet then restarts.

        Return False if no such process was running.
        """
        was_running = False
        for process_directory in PROC.glob("[0-9]*"):
            # The process may exit at any time.
            with suppress(OSError):
                cmdline = (process_directory / "cmdline").read_text(errors="replace")
                if cmdline.rstrip("\0").split("\0") == self._command:
                    os.kill(int(process_directory.name), signal.SIGTERM)
                    was_running = True
        return was_running


@dataclass
class StartupMonitor:
    """Tracks the startup of the local learner, and restarts it at most once if it stalls.

    A starting member proposes a Raft entry with its name, and serves no clients until it has
    applied that entry. If a learner receives a snapshot that already contains the entry, it never
    sees the entry being applied. It then stalls until the proposal times out, after five seconds
    plus twice the election timeout. See ``publishV3`` in
    https://github.com/etcd-io/etcd/blob/v3.6.11/server/etcdserver/server.go#L1804

    A learner does not vote, so restarting it cannot affect quorum. The kubelet restarts a container
    at once the first time it exits, so a restart takes one second, compared with seven for waiting.
    """

    server: LocalServer
    clock: Clock
    # Called before a restart. Raises if a newer run has worked on this host.
    ensure_not_superseded: Callable[[], object]
    # Whether this monitor has restarted the learner.
    restarted: bool = False
    # Bytes received while catching up. The member serves clients only once it has caught up.
    catch_up_bytes: int = field(default=0, init=False)
    _received_bytes: int = field(default=0, init=False)
    _starting_since: float | None = field(default=None, init=False)
    _stalled_since: float | None = field(default=None, init=False)

    def poll(self) -> bool:
        """Restart the learner if it is stalled, and return whether to keep waiting for its startup.

        The result is False once the member serves clients or has been starting for
        ``GRACE_PERIOD_S`` seconds.
        """
        status = self.server.read_status()
        now = self.clock.monotonic()
        if not status.stalled:
            self._stalled_since = None
        elif self._stalled_since is None:
            self._stalled_since = now
        elif now - self._stalled_since >= STALL_THRESHOLD_S and not self.restarted:
            self.ensure_not_superseded()
            log.debug("Restarting the local etcd learner, whose startup is stalled")
            self.restarted = self.server.terminate()

        if not status.starting:
            return False
        if self._starting_since is None:
            self._starting_since = now
        if status.received_bytes and now - self._starting_since < MAX_CATCH_UP_S:
            # A restart resets the counter.
            self.catch_up_bytes += max(0, status.received_bytes - self._received_bytes)
            self._received_bytes = status.received_bytes
        return now - self._starting_since < GRACE_PERIOD_S


def parse_startup_status(text: str) -> StartupStatus:
    metrics = _sum_metrics(text)
    if not metrics:
        return StartupStatus()
    is_learner = metrics.get("server_is_learner") == 1
    has_leader = metrics.get("server_has_leader") == 1
    # This does not depend on ``is_learner``: a member only learns its role from its first entries.
    awaits_proposal = has_leader and metrics.get("server_proposals_pending", 0) >= 1
    has_applied_snapshot = (
        metrics.get("network_snapshot_receive_success", 0) >= 1
        and metrics.get("server_snapshot_apply_in_progress_total") == 0
    )
    return StartupStatus(
        starting=awaits_proposal or not has_leader,
        stalled=is_learner and awaits_proposal and has_applied_snapshot,
        received_bytes=int(metrics.get("network_peer_received_bytes_total", 0)),
    )


def _sum_metrics(text: str) -> dict[str, float]:
    """Return each etcd metric, summed over its labels and named without the ``etcd_`` prefix."""
    metrics: dict[str, float] = {}
    for line in text.splitlines():
        series, _, value = line.rpartition(" ")
        if series.startswith(_METRIC_PREFIX):
            name = series.partition("{")[0].removeprefix(_METRIC_PREFIX)
            with suppress(ValueError):
                metrics[name] = metrics.get(name, 0.0) + float(value)
    return metrics
