"""Test whether the existing etcd members can reach the ports of new members.

etcd does not run on the new hosts yet, so the facts script briefly listens on the etcd ports there.
Meanwhile, a Salt job makes the minions of the existing members connect. If a minion does not
respond, the result for that member is unknown.
"""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field

from metalk8s_expand.operations.preflight.checks.connectivity import ETCD_PORTS
from metalk8s_expand.platform import tracebacks
from metalk8s_expand.platform.clock import Clock
from metalk8s_expand.platform.errors import UnreachableError
from metalk8s_expand.platform.parsing.addresses import join_host_port
from metalk8s_expand.platform.salt.minions import Minions

log = logging.getLogger(__name__)

CONNECT_FUNCTION = "metalk8s_expand_host.connect"
# Extra time to publish the Salt job and fetch its returns. Salt's own timeouts are shorter.
JOB_GRACE_PERIOD_S = 30.0
# Members retry their connections. A failure only counts if they tried for at least this long while
# the host was listening.
MIN_OVERLAP_S = 2.0

# By member and "address:port": the connection error, or an empty string for success.
PortResults = Mapping[str, Mapping[str, str]]


@dataclass(frozen=True)
class PeerConnectivity:
    """The results of the existing etcd members' attempts to connect to the new etcd hosts.

    It also records the period during which all members are known to have been trying, because a
    failure only counts if the new host was listening at the time.
    """

    results: PortResults = field(default_factory=dict)
    # The latest time at which a member can have started, by the master's clock.
    started_at: float = 0.0
    # The earliest time at which a member can have given up.
    finished_at: float = 0.0

    def get_results(
        self, address: str, listen_start: float, listen_end: float
    ) -> dict[str, dict[int, str]]:
        """Return the results of connecting to the new host at ``address``, by etcd member and port.

        Each result is an error message, or an empty string for success. The host listened from
        ``listen_start`` to ``listen_end``, by the Salt master's clock. Failures are omitted unless
        the members were trying to connect for long enough within that period.
        """
        overlap_s = min(self.finished_at, listen_end) - max(self.started_at, listen_start)
        results: dict[str, dict[int, str]] = {}
        for member, errors in self.results.items():
            results[member] = {}
            for port in ETCD_PORTS:
                error = errors.get(join_host_port(address, port))
                if error is not None and (not error or overlap_s >= MIN_OVERLAP_S):
                    results[member][port] = error
        return results


def probe_peer_ports(
    minions: Minions | None,
    members: Sequence[str],
    addresses: Sequence[str],
    window: float,
    clock: Clock,
) -> Callable[[], PeerConnectivity]:
    """Start a Salt job in which the etcd ``members`` connect to the etcd ports of ``addresses``.

    The members keep trying for up to ``window`` seconds. The job runs in a thread, so that the
    caller can make the new hosts listen at the same time. Returns a function that waits for the
    results, which are empty if there is nothing to test or the job fails.

    Do not fork until that function has returned. By then the thread has exited, unless Salt hangs.
    """
    if minions is None or not members or not addresses:
        return PeerConnectivity
    finished: list[PeerConnectivity] = []
    started_at = clock.now()

    def run_job() -> None:
        results = _connect_from_members(minions, members, addresses, window)
        # A member that reports a failure has tried for the whole window and is finished by now.
        latest_start = max(started_at, clock.now() - window)
        finished.append(PeerConnectivity(results, latest_start, started_at + window))

    thread = threading.Thread(target=run_job, daemon=True)
    thread.start()

    def wait_for_result() -> PeerConnectivity:
        thread.join(window + JOB_GRACE_PERIOD_S)
        return finished[0] if finished else PeerConnectivity()

    return wait_for_result


def _connect_from_members(
    minions: Minions, members: Sequence[str], addresses: Sequence[str], window: float
) -> PortResults:
    targets = [[address, port] for address in addresses for port in ETCD_PORTS]
    try:
        returns = minions.run_job(members, CONNECT_FUNCTION, [targets, window])
    except UnreachableError as error:
        log.warning("cannot test connections from the current etcd members: %s", error)
        return {}
    except Exception as error:
        log.exception("cannot test connections from the current etcd members")
        tracebacks.record(error)
        return {}
    results = {}
    for member, returned in returns.items():
        # Any other value is Salt's error message for a minion that did not respond.
        if isinstance(returned, dict):
            results[member] = {str(target): str(result) for target, result in returned.items()}
    log.debug("%d of %d etcd members tested the new members' ports", len(results), len(members))
    return results
