"""An in-memory replacement for the etcd process of a host."""

from __future__ import annotations

from metalk8s_expand.deployments.standalone.host.local_etcd import StartupStatus

STALLED = StartupStatus(starting=True, stalled=True)


class FakeServer:
    """A process that reports ``state``, or ``restarted`` once it has been terminated."""

    def __init__(
        self, state: StartupStatus = STALLED, restarted: StartupStatus | None = None
    ) -> None:
        self.state = state
        self.restarted = restarted
        # Whether there is a process to terminate.
        self.runs = True
        self.terminations = 0

    def read_status(self) -> StartupStatus:
        return self.state

    def terminate(self) -> bool:
        if not self.runs:
            return False
        self.terminations += 1
        if self.restarted is not None:
            self.state = self.restarted
        return True
