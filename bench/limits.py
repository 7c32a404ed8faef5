"""Every limit of the benchmarks: the median on an idle machine, plus the noise of that figure.

Times are ratios to a baseline from the same run, because the speed of a machine varies. After an
intended change, copy the new median from the output of ``make bench``.

The noise must stay below 30% of the median, so that a slowdown of 30% fails. A quantity that varies
more than that names the regression that it catches instead, and its noise reaches up to that.
"""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True)
class Guard:
    title: str
    median: float
    noise: float
    # A disruption of the cluster is not noise, so the other rounds cannot make up for it.
    judges_worst_round: bool = False
    # For a quantity that is too noisy to show a slowdown of 30%: the regression that it does show.
    only_catches: str = ""

    @property
    def limit(self) -> float:
        return self.median + self.noise


PLAN = Guard("plan / salt-run test.arg", 1.83, 0.2)
WORKER = Guard("expand of one prepared worker / its deploy step", 1.33, 0.08)

BYSTANDER_JOBS = Guard(
    "jobs on each other worker while one is added", 0, 0, judges_worst_round=True
)

WINDOW = Guard("expand of six prepared nodes / deploy_node by hand", 0.214, 0.016)
# A job beside a state can stall a Salt 3006.27 minion for 60 s:
# https://github.com/saltstack/salt/issues/70127
STALLS = Guard("stalls of the minions while six nodes join", 0, 0, judges_worst_round=True)
FAILED_CONNECTIONS = Guard(
    "failed connections while six nodes join and one leaves", 0, 0, judges_worst_round=True
)
RESTARTS = Guard(
    "restarts of controller managers and schedulers meanwhile", 0, 0, judges_worst_round=True
)

# The longest of some thousand gaps is one stall of the disk or the CPU.
WRITE_GAP = Guard(
    "longest gap between writes / etcd's election timeout",
    0.41,
    0.59,
    judges_worst_round=True,
    only_catches="a lost leader or quorum",
)

# These waits consist of timers, so their baseline is a timer too: the duration of a kubelet's
# Lease, 40 s by default. The short ones vary by a whole interval of polling.
CRASH_IN_PREPARE = Guard("crash in prepare until the node fails / node Lease", 1.48, 0.3)
CRASH_IN_DEPLOY = Guard("crash in deploy until the node fails / node Lease", 1.5, 0.3)
VOLUME_RELEASE = Guard(
    "forced removal until the volume is free / node Lease",
    0.08,
    0.3,
    only_catches="a wait for Kubernetes to force the detachment",
)
OLD_PODS = Guard(
    "forced replacement's wait for old Pods / node Lease",
    0.17,
    0.2,
    only_catches="a wait for a disruption budget to time out",
)
REBOOT_IN_PREPARE = Guard(
    "reboot in prepare until it is repeated / node Lease",
    0.25,
    0.5,
    only_catches="a wait for Salt's job to time out",
)
REBOOT_IN_DEPLOY = Guard(
    "reboot in deploy until it is repeated / node Lease",
    0.33,
    0.42,
    only_catches="a wait for Salt's job to time out",
)

# The cost per added node in a cluster of 5,000 Nodes, relative to that in a cluster of 500.
CPU_GROWTH = Guard("CPU time per added node, 5,000 / 500 Nodes", 1.03, 0.21)
REQUEST_GROWTH = Guard("API requests per added node, 5,000 / 500 Nodes", 0.98, 0.1)
READ_GROWTH = Guard("data read per added node, 5,000 / 500 Nodes", 1.0, 0.1)
STORAGE_GROWTH = Guard("data stored per added node, 5,000 / 500 Nodes", 1.0, 0.25)
ORCHESTRATION_GROWTH = Guard("CPU time of an empty orchestration, 5,000 / 500 Nodes", 1.0, 0.25)

PLAN_CPU = Guard("CPU time of plan / listing the Nodes, 5,000 Nodes", 1.9, 0.4)
STATUS_CPU = Guard("CPU time of status / listing the Nodes, 5,000 Nodes", 1.57, 0.33)
HEALTH_CPU = Guard("CPU time of health / listing the Nodes, 5,000 Nodes", 2.99, 0.6)
PLAN_MEMORY = Guard("peak memory of plan in MB, 5,000 Nodes", 184, 10)
STATUS_MEMORY = Guard("peak memory of status in MB, 5,000 Nodes", 197, 10)
HEALTH_MEMORY = Guard("peak memory of health in MB, 5,000 Nodes", 226, 10)
