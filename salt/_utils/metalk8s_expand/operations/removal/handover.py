"""Make sure that what a node did is done elsewhere, just before that node is dismantled."""

from __future__ import annotations

from metalk8s_expand.cluster.etcd.members import find_by_peer_url, format_peer_url
from metalk8s_expand.cluster.hosts import node_ports
from metalk8s_expand.cluster.nodes import health
from metalk8s_expand.cluster.nodes.heartbeats import KubeletMonitor
from metalk8s_expand.cluster.nodes.spec import NodeSpec
from metalk8s_expand.operations.removal.operation import Removal
from metalk8s_expand.platform.clock import Task, Wait, poll_problems
from metalk8s_expand.platform.errors import DeployError
from metalk8s_expand.platform.kubernetes.objects import KUBELET_PORT
from metalk8s_expand.platform.messages import Hint, Problem, describe_node
from metalk8s_expand.runs.drain import POLL_INTERVAL_S
from metalk8s_expand.runs.output.progress import WaitNotice
from metalk8s_expand.runs.steps import StepName


def ensure_work_has_moved(removal: Removal, step: StepName) -> Task[None]:
    replacement = removal.request.replacement
    if replacement and replacement.has_joined:
        yield from _wait_for_successor(removal, replacement.new, step)
    yield from removal.drain.wait_for_recovery(step)


def _wait_for_successor(removal: Removal, new: NodeSpec, step: StepName) -> Task[None]:
    run = removal.run
    kubelet = KubeletMonitor(run.cluster.kube, new.name, run.clock)

    def is_kubelet_alive() -> bool:
        # A Node stays Ready for a while after its host has died. A firewall may hide the port.
        with run.keep_alive():
            ports = node_ports.probe((), [(new.address, KUBELET_PORT)])
        if ports.get((new.address, KUBELET_PORT)) == 0:
            return True
        kubelet.poll()
        return kubelet.has_renewed

    def find_problems() -> list[Problem]:
        run.ensure_not_stopped()
        problems = health.find_node_problems(new, run.cluster.kube.node(new.name))
        if not problems and not is_kubelet_alive():
            problems.append(describe_node("node-not-ready", new.name, "has a silent kubelet"))
        if not problems and new.is_etcd:
            members = removal.connect_to_etcd().members()
            member = find_by_peer_url(members, format_peer_url(new.address))
            if not (member and member.healthy):
                message = "has no healthy etcd member"
                problems.append(describe_node("etcd-unhealthy", new.name, message))
        return problems

    wait = Wait(
        f"the new node {new.name} to work",
        removal.options.drain_timeout_s,
        interval=POLL_INTERVAL_S,
        node=removal.name,
        hint=Hint(
            "its host was not wiped; repair the new node and run the same command again; or, to"
            " keep the old node after all: ",
            removal.drain.way_back,
        ),
        error=DeployError,
        code="replacement-not-ready",
    )
    notice = WaitNotice(run.progress, run.clock, removal.name, step)
    yield from poll_problems(wait, notice.watch(find_problems), run.clock)
