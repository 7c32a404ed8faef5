"""What the orchestrations of both deployments do to a machine and to the cluster.

MetalK8s's ``deploy_node`` is rendered, but its effects are modeled here, without its restart of
etcd, or the add-ons' lists of nodes.

A job is a list of stages and not a generator, because generators cannot be copied.
"""

from __future__ import annotations

import fnmatch
from dataclasses import dataclass, field

from metalk8s_expand.cluster.etcd import learner, quorum
from metalk8s_expand.cluster.etcd.members import format_peer_url
from metalk8s_expand.cluster.nodes import cordon, roles, ssh_annotations
from metalk8s_expand.cluster.nodes.manifest import IN_PROGRESS_ANNOTATION
from metalk8s_expand.cluster.workloads.eviction import evict
from metalk8s_expand.deployments.standalone import proxies
from metalk8s_expand.operations.registration import node_registration
from metalk8s_expand.platform.errors import DeployError, ExpandError
from metalk8s_expand.platform.salt.keys import ACCEPTED
from metalk8s_expand.platform.salt.no_op_states import OVERRIDES_KEY
from tests.fakes.nodes import forget_cordon_manager
from tests.simulation.machines import API_SERVER, ETCD, KUBELET

KILL_CONTROLLER_MANAGER_STATE = "Kill kube-controller-manager on all master nodes"
RESTART_COREDNS_STATE = "Restart CoreDNS pods"
REGISTER_ETCD_STATE = "Register the node into etcd cluster"
MINE_STATE = "Refresh the mine"
UNCORDON_STATE = "Uncordon the node"
NO_ENDPOINT = "Rendering SLS failed: Jinja variable list object has no element 0"
PREPARATION_S = 20
WAIT_TIMEOUT_S = 300
# A stage returns this to be run again.
WAIT = "wait"


@dataclass
class Behavior:
    """How the jobs on one node go."""

    # The comment with which its preparation, its first state or its highstate fails.
    fails_in_preparation: str = ""
    fails_early: str = ""
    fails_in_highstate: str = ""
    # The comment with which a state fails after the one that uncordons the node.
    fails_late: str = ""
    # The comment with which the standalone deployment gives up waiting for the node.
    fails_in_verification: str = ""
    # What the operator's state changes on its host.
    patched_facts: dict = field(default_factory=dict)
    # How long that state takes, and what it returns. None stands for no return at all.
    state_s: float = 0.0
    state_result: dict | None = field(default_factory=lambda: {"state": {"result": True}})
    # Whether it reboots the host itself.
    state_reboots: bool = False
    install_s: float = 20.0
    # How long the standalone deployment takes to start the kubelet, and then to finish.
    kubelet_s: float = 0.0
    highstate_s: float = 10.0
    etcd_starts: bool = True
    # Whether MetalK8s asks this node's learner for the members right after it has started.
    hits_race: bool = False
    pod_network: str | None = "False"
    # A second address, which MetalK8s chooses instead of the declared one.
    preferred_address: str = ""


class _NoResponseError(DeployError):
    """Salt takes minutes to give up on a minion."""


class Job:
    """An orchestration for one node."""

    def __init__(self, cluster, options, no_ops):
        self.cluster = cluster
        # The pillar ``orchestrate``.
        self.options = options
        self.node = options["node_name"]
        self.no_ops = tuple(no_ops)
        self.drains = not options.get("skip_draining")
        self.started = self._stage_started = cluster.clock.time
        self.ended = self.result = None
        self.has_succeeded = False
        self.behavior = cluster.behaviors[self.node]
        node = cluster.kube.nodes_by_name.get(self.node)
        self.roles = roles.parse_roles(node["metadata"]["labels"]) if node else ()
        if self.node in cluster.pillar["nodes"]:
            self.address = cluster.pillar["nodes"][self.node]["address"]
        else:
            self.address = node["metadata"]["annotations"][ssh_annotations.HOST]
        self._stages = list(self.list_stages())

    def list_stages(self):
        """Yield the ID of each state, how many seconds it takes, and the method that ends it."""
        raise NotImplementedError

    def advance(self):
        now = self.cluster.clock.time
        while self.ended is None:
            state, seconds, finish = self._stages[0]
            if now < self._stage_started + seconds:
                return
            try:
                if self.cluster.change(finish) == WAIT:
                    fail_if(now > self._stage_started + WAIT_TIMEOUT_S, "timed out")
                    return
            except _NoResponseError as error:
                if now > self._stage_started + WAIT_TIMEOUT_S:
                    self._end(state, error.message)
                return
            except ExpandError as error:
                self._end(state, error.message)
                return
            self._stage_started = now
            del self._stages[0]
            if not self._stages:
                self._end("Run the highstate", "")

    def _end(self, state, failure):
        outcome = {"result": not failure, "__id__": state, "comment": failure}
        self.result = {"data": {"boot_master": {f"salt_|-{state}_|-x_|-state": outcome}}}
        self.ended, self.has_succeeded = self.cluster.clock.time, not failure
        self.cluster.record("job ended", self.node)

    @property
    def machine(self):
        machine = self.cluster.minions.find(self.node)
        # A reboot loses the job that the minion was running.
        if machine is None or machine.booted_at > self._stage_started:
            raise _NoResponseError("Minion did not return. [No response]")
        return machine

    def read_node(self):
        fail_if(self.cluster.kube.node(self.node) is None, "the Node does not exist")
        return self.cluster.node(self.node)

    def install_minion(self):
        cluster = self.cluster
        fail_if(not cluster.master.is_ready, NO_ENDPOINT)
        if cluster.minions.find(self.node):
            return
        machine = cluster.machines[self.address]
        if not machine.is_on:
            raise _NoResponseError("SSH timed out")
        fail_if(machine.ssh_failure, "SSH failed")
        if machine.name not in (None, self.node):
            cluster.record("overwritten", machine.name)
        machine.install_minion(self.node)
        cluster.addresses[self.node] = self.address
        cluster.record("minion installed", self.node)
        _, key = cluster.keys.known.get(self.node, (None, machine.minion_key))
        fail_if(key != machine.minion_key, "the master has another key of this name")
        cluster.keys.known[self.node] = (ACCEPTED, key)

    def check_host(self):
        failure = self.behavior.fails_early
        fail_if(failure, f"{failure} on {self.node} ({self.address})")

    def start_kubelet(self):
        self.cluster.minions.configure_proxy(self.machine)
        self.cluster.minions.give_secrets(self.node)
        self.machine.start(KUBELET)
        if self.machine.locked_version:
            self.machine.kubelet_version = self.machine.locked_version
            self.cluster.controllers.restart_kubelet(self.node)
        self.cluster.record("kubelet started", self.node)

    def start_etcd(self):
        self.machine.start(ETCD)
        if not self.behavior.etcd_starts:
            self.machine.stopped.add(ETCD)
        self.cluster.record("etcd started", self.node)

    def run_highstate(self):
        fail_if(not self.cluster.master.is_ready, NO_ENDPOINT)
        fail_if(self.behavior.fails_in_highstate, self.behavior.fails_in_highstate)
        self.read_node()
        self.start_kubelet()
        if roles.MASTER in self.roles:
            self.machine.start(API_SERVER)


class Preparation(Job):
    def list_stages(self):
        yield "Install the minion", PREPARATION_S / 2, self.install_minion
        yield "Install the packages", PREPARATION_S / 2, self._install_packages

    def _install_packages(self):
        failure = self.behavior.fails_in_preparation
        fail_if(self.machine and failure, failure)


class MetalK8sDeployment(Job):
    def list_stages(self):
        yield "Mark the node", 0, self._begin
        yield "Check node", 2, self.check_host
        yield "Deploy salt-minion", self.behavior.install_s - 2, self.install_minion
        yield "Cordon the node", 0, self._cordon
        if self.drains:
            yield "Drain the node", 0, self._drain
        if roles.ETCD in self.roles:
            yield "Install etcd", 0, self.start_kubelet
            yield REGISTER_ETCD_STATE, 0, self._add_voter
            yield "Install etcd", 2, self.start_etcd
            yield REGISTER_ETCD_STATE, 0, self._wait_for_voter
        yield "Run the highstate", 10, self.run_highstate
        if UNCORDON_STATE not in self.no_ops:
            yield UNCORDON_STATE, 0, self._uncordon
        yield "Reconfigure Control Plane Ingress", 0, self._finish

    def _begin(self):
        annotations = self.read_node()["metadata"]["annotations"]
        annotations[IN_PROGRESS_ANNOTATION] = self.cluster.version
        address = self.behavior.preferred_address
        self.cluster.minions.cached_grains[self.node] = {"metalk8s": {"control_plane_ip": address}}

    def _cordon(self):
        minions = self.cluster.minions
        target = self.options.get(OVERRIDES_KEY, {}).get(MINE_STATE, {}).get("tgt", "*")
        minions.asked.append((fnmatch.filter(minions.accepted(), target), "mine.update", []))
        minions.mine[self.node] = self.machine.address
        node = self.read_node()
        if not cordon.is_cordoned(node):
            node["spec"]["unschedulable"] = True
            fields = {"f:spec": {"f:unschedulable": {}}}
            entry = {"manager": cordon.METALK8S_MANAGER, "fieldsV1": fields}
            node["metadata"].setdefault("managedFields", []).append(entry)

    def _drain(self):
        """Evict whatever a kubelet runs, with any data and without any controller."""
        kube = self.cluster.kube
        remaining = [
            pod
            for path, pods in kube.objects.items()
            if path.endswith("/pods")
            for pod in pods.values()
            if pod["spec"].get("nodeName") == self.node and _is_drained(pod)
        ]
        for pod in remaining:
            # Only a disruption budget holds it up.
            if "deletionTimestamp" not in pod["metadata"]:
                evict(kube, pod)
        return WAIT if remaining else None

    def _add_voter(self):
        if self.cluster.etcd.find(self.machine.address) is None:
            self.cluster.etcd.add(self.machine.address, is_learner=False)

    def _wait_for_voter(self):
        etcd = self.cluster.etcd
        member = etcd.find(self.address)
        is_learner = member and member.learner
        fail_if(is_learner and self.behavior.hits_race, "rpc not supported for learner")
        return None if member and not is_learner and etcd.is_up(member) else WAIT

    def _uncordon(self):
        node = self.read_node()
        node["spec"].pop("unschedulable", None)
        forget_cordon_manager(node)

    def _finish(self):
        fail_if(self.behavior.fails_late, self.behavior.fails_late)
        if KILL_CONTROLLER_MANAGER_STATE not in self.no_ops:
            self.cluster.record("controller managers killed", self.node)
        if roles.INFRA in self.roles and RESTART_COREDNS_STATE not in self.no_ops:
            self.cluster.record("dns restarted", self.node)
        self.read_node()["metadata"]["annotations"].pop(IN_PROGRESS_ANNOTATION, None)


class StandaloneDeployment(Job):
    """Where its states only send requests, this calls the same library functions."""

    def list_stages(self):
        prepare, join = f"Prepare {self.node}", f"Join {self.node} to the cluster"
        yield prepare, 2, self.check_host
        if not self.options.get("prepared"):
            yield prepare, self.behavior.install_s - 2, self.install_minion
        yield join, self.behavior.kubelet_s, self.start_kubelet
        if roles.ETCD in self.roles:
            yield join, 0, self._add_learner
            yield join, 2, self.start_etcd
            yield join, 2, self._promote
        yield join, self.behavior.highstate_s, self.run_highstate
        if roles.MASTER in self.roles:
            yield f"Let every API proxy know {self.node}", 0, self._update_proxies
        yield f"Verify {self.node}", 0, self._verify
        if (uncordon := f"Uncordon {self.node}") not in self.no_ops:
            yield uncordon, 0, self._uncordon

    def _add_learner(self):
        machine = self.machine
        client = self.cluster.context.connect_etcd()
        member = self.cluster.etcd.find(self.address)
        if member and member.id == machine.member_id:
            return None
        if member and member.name:
            fail_if(quorum.find_remove_problems(client.members(), member.id), "its data is lost")
            client.remove(member.id)
        machine.installed.discard(ETCD)
        machine.member_id = None
        result = learner.try_add(client, self.node, format_peer_url(self.address), lambda: None)
        return None if result is True else WAIT

    def _promote(self):
        client = self.cluster.context.connect_etcd()
        result = learner.try_promote(client, format_peer_url(self.machine.address), lambda: None)
        return None if result is True else WAIT

    def _update_proxies(self):
        context = self.cluster.context
        proxies.add_api_server_to_proxies(context, context.node(self.node))

    def _verify(self):
        fail_if(self.behavior.fails_in_verification, self.behavior.fails_in_verification)

    def _uncordon(self):
        node_registration.uncordon(self.cluster.kube, self.node)


def _is_drained(pod):
    metadata = pod["metadata"]
    is_static = "kubernetes.io/config.mirror" in (metadata.get("annotations") or {})
    is_daemon = any(each["kind"] == "DaemonSet" for each in metadata.get("ownerReferences") or ())
    return not (is_static or is_daemon or pod["status"].get("phase") == "Pending")


def fail_if(condition, comment):
    if condition:
        raise DeployError(comment)
