"""Time the maintenance window for two masters and four workers, against the manual procedure.

Meanwhile, a client on each node connects through its API proxy, and watches the controllers.
"""

from __future__ import annotations

import json
import time
from collections.abc import Iterator
from typing import Any

from bench import lab, limits
from bench.lab import BOOTSTRAP, MASTERS, NODES, TIMEOUT_S
from bench.rows import Sample, compare
from tests.lab import disruption
from tests.lab.hosts import SALTENV, kubectl, on

HOSTS = (BOOTSTRAP, *NODES)
REMOVED_MASTER = "cp-2"
# The pause between two connections through each API proxy. Their TLS handshakes take CPU time away
# from the run. A restart of a proxy lasts about ten seconds.
CONNECTION_PAUSE_S = 0.5
# The time of a removal is in no ratio, so it can be observed more closely.
REMOVAL_PAUSE_S = 0.1
WAIT_FOR_READY = ("kubectl", "wait", "--for=condition=Ready", "--namespace=kube-system")
SALT_MASTER = ("pod/salt-master-bootstrap", "--timeout=5m")
CONTROLLER_MANAGERS = ("pod", "--selector=component=kube-controller-manager", "--timeout=10m")


def measure_round() -> Iterator[Sample]:
    lab.restore()
    prepare_s, _ = lab.time_runner("metalk8s_expand.prepare", ",".join(NODES))
    yield Sample("prepare of six hosts, in seconds", prepare_s)

    with disruption.observe(HOSTS, CONNECTION_PAUSE_S) as joining:
        expand_s, report = lab.time_expansion()
    yield Sample("expand of six prepared nodes, in seconds", expand_s)
    yield Sample("verify steps of its two masters, in seconds", _sum_verification(report))

    remaining = [host for host in HOSTS if host != REMOVED_MASTER]
    with disruption.observe(remaining, REMOVAL_PAUSE_S) as leaving:
        lab.time_runner("metalk8s_expand.remove_node", REMOVED_MASTER)
    yield from _count_disruptions(joining, leaving)

    lab.restore()
    # Observe here too, so that both sides of the comparison have the same overhead.
    with disruption.observe(HOSTS, CONNECTION_PAUSE_S) as manual:
        by_hand_s = _time_deployment_by_hand()
    yield Sample("deploy_node by hand for six nodes, in seconds", by_hand_s)
    yield Sample("restarts of controller managers and schedulers, by hand", len(manual.restarts))
    yield compare(limits.WINDOW, expand_s, by_hand_s)


def _sum_verification(report: Any) -> float:
    steps = [step for node in report["nodes"] if node["name"] in MASTERS for step in node["steps"]]
    return sum(step["elapsed"] for step in steps if step["name"] == "verify")


def _count_disruptions(*runs: disruption.Disruption) -> Iterator[Sample]:
    failures = [failure for run in runs for failure in run.failed_connections]
    restarts = [restart for run in runs for restart in run.restarts]
    for line in (*failures[:5], *restarts):
        print(f"    {line}", flush=True)
    attempts = len(failures) + sum(run.successful_connections for run in runs)
    yield Sample(limits.FAILED_CONNECTIONS, len(failures), f"of {attempts}")
    yield Sample(limits.RESTARTS, len(restarts))


def _time_deployment_by_hand() -> float:
    """Run ``deploy_node`` for one node at a time. The time starts after they are registered."""
    for name in NODES:
        # An operator has to loosen a hardened host for MetalK8s's own roster.
        on(name, "mount", "--options=remount,bind,exec", "/var/tmp")
        manifest = on(BOOTSTRAP, "salt-run", "metalk8s_expand.manifest", name).stdout
        kubectl("apply", "--filename=-", stdin=manifest)
    deploy = ("salt-run", "--out=json", "state.orchestrate", "metalk8s.orchestrate.deploy_node")
    started = time.perf_counter()
    for name in NODES:
        on(BOOTSTRAP, *WAIT_FOR_READY, *SALT_MASTER, timeout=TIMEOUT_S)
        pillar = json.dumps({"orchestrate": {"node_name": name}})
        on(BOOTSTRAP, *deploy, f"saltenv={SALTENV}", f"pillar={pillar}", timeout=TIMEOUT_S)
    # The deployment ends by killing them, and the window lasts until the cluster works again.
    on(BOOTSTRAP, *WAIT_FOR_READY, *CONTROLLER_MANAGERS, timeout=TIMEOUT_S)
    seconds = time.perf_counter() - started
    lab.verify(NODES)
    return seconds
