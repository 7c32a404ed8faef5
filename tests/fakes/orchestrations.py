"""An in-memory replacement for ``Orchestrations``."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

from metalk8s_expand.platform.child_process import ensure_can_fork
from metalk8s_expand.platform.salt.saltenv import PREPARE_NODE_SLS
from tests.fakes.clock import FakeClock

SUCCESS: Any = {
    "data": {
        "m": {
            "a_|-Install_|-b_|-c": {
                "result": True,
                "__id__": "Install",
                "__run_num__": 0,
                "duration": 1000.0,
            }
        }
    }
}
FAILURE: Any = {
    "data": {
        "m": {
            "a_|-Install_|-b_|-c": {
                "result": True, "__id__": "Install", "__run_num__": 0, "duration": 1000.0,
            },
            "a_|-Run_|-b_|-c": {
                "result": False, "__id__": "Run", "__run_num__": 1, "comment": "it broke",
                "__jid__": "42",
            },
            "a_|-Next_|-b_|-c": {
                "result": False, "__id__": "Next", "__run_num__": 2, "__state_ran__": False,
            },
        }
    },
    "retcode": 1,
}  # fmt: skip
# Special returns: a job that never finishes, and one whose process dies.
NEVER = "never"
DEAD = "dead"


@dataclass
class FakeOrchestrations:
    """Orchestrations that take a fixed time on a fake clock and have canned returns."""

    clock: FakeClock
    # Called for each node whose deployment succeeds.
    deployed: Callable[[str], None]
    # The durations of a deployment and of a preparation, in seconds.
    took: float = 10.0
    prepares: float = 5.0
    # The returns of deployments and of preparations by node. The default is SUCCESS.
    returns: dict[str, Any] = field(default_factory=dict)
    prepared_returns: dict[str, Any] = field(default_factory=dict)
    # Nodes that are deployed although their return is not SUCCESS.
    also_deployed: set[str] = field(default_factory=set)
    started: list[tuple[float, str]] = field(default_factory=list)
    running: dict[str, tuple[str, float]] = field(default_factory=dict)
    # The highest number of concurrent jobs.
    most: int = 0
    # The number of job IDs generated.
    made: int = 0
    calls: list[tuple[str, str]] = field(default_factory=list)
    epochs: set[int] = field(default_factory=set)
    pillars: dict[tuple[str, str], dict[str, Any]] = field(default_factory=dict)
    # The jobs of preparations.
    preparations: set[str] = field(default_factory=set)
    # The jobs whose state ``pop_started_states`` has already reported.
    told: set[str] = field(default_factory=set)
    forgotten: list[str] = field(default_factory=list)
    # The finished preparations and deployments, in order: (kind, node, start, end).
    ended: list[tuple[str, str, float, float]] = field(default_factory=list)

    def generate_job_id(self) -> str:
        self.made += 1
        return f"job-{self.made}"

    def start(self, jid: str, sls: str, saltenv: str, pillar: dict[str, Any], no_ops=()) -> None:
        ensure_can_fork()
        self.epochs.add(pillar["orchestrate"]["epoch"])
        name = pillar["orchestrate"]["node_name"]
        prepares = sls == PREPARE_NODE_SLS
        if prepares:
            self.preparations.add(jid)
        job_return = self._get_return(jid, name)
        if isinstance(job_return, Exception):
            raise job_return
        self.calls.append((sls, saltenv))
        self.pillars[sls, name] = pillar["orchestrate"]
        if not prepares:
            self.started.append((self.clock.time, name))
        took = self.prepares if prepares else self.took
        self.running[jid] = (name, self.clock.time + took)
        self.most = max(self.most, len(self.running))

    def pop_started_states(self, jid: str) -> list[str]:
        """Return the only state of an orchestration once, two seconds before its end."""
        _, end = self.running[jid]
        if jid in self.told or self.clock.time < end - 2:
            return []
        self.told.add(jid)
        return ["Install"]

    def forget_states(self, jid: str) -> None:
        self.forgotten.append(jid)

    def is_running(self, jid: str) -> bool:
        return jid in self.running and not self.is_dead(jid)

    def is_dead(self, jid: str) -> bool:
        name, end = self.running[jid]
        return self._get_return(jid, name) is DEAD and self.clock.time >= end

    def result(self, jid: str) -> Any:
        name, end = self.running[jid]
        job_return = self._get_return(jid, name)
        if job_return in (NEVER, DEAD) or self.clock.time < end:
            return None
        del self.running[jid]
        kind = "prepare" if jid in self.preparations else "deploy"
        took = self.prepares if kind == "prepare" else self.took
        self.ended.append((kind, name, end - took, self.clock.time))
        if kind == "deploy" and (job_return is SUCCESS or name in self.also_deployed):
            self.deployed(name)
        return job_return

    def _get_return(self, jid: str, name: str) -> Any:
        returns = self.prepared_returns if jid in self.preparations else self.returns
        return returns.get(name, SUCCESS)

    @property
    def names(self) -> list[str]:
        return [name for _, name in self.started]
