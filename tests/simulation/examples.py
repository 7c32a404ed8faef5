"""What the examples of each command share: a small cluster, changes to it, and readers of results."""

from __future__ import annotations

from contextlib import contextmanager

import mock

from tests.fakes.leases import LEASES, hold
from tests.fakes.runner import Heard, assert_serializable
from tests.simulation.cluster import LONG_PAUSE_S, METALK8S, Cluster

NODES = ["w-1", "w-2", "infra-1"]
VERSION_LABEL = "metalk8s.scality.com/version"
ROLE_PREFIX = "node-role.kubernetes.io/"
TERMINAL = {"__cli": "salt-run", "output": None}
# Progress on the terminal, and the result as data.
TERMINAL_WITH_JSON = {"__cli": "salt-run", "output": "json"}
BOOTSTRAP_CONFIGURATION = """\
apiVersion: metalk8s.scality.com/v1alpha3
kind: BootstrapConfiguration
networks: {controlPlane: {cidr: 192.0.2.0/24}, workloadPlane: {cidr: [10.3.0.0/24]}, pods: 10.244.0.0/16}
proxies: {http: "http://ops:s3cret@proxy:3128"}
ca: {minion: boot}
archives: [/srv/scality/metalk8s-134.0.0]
"""


def create_cluster(directory, deployment=METALK8S, nodes=NODES):
    cluster = Cluster(directory, deployment)
    cluster.clock.min_pause_s = LONG_PAUSE_S
    if nodes:
        cluster.add(*nodes)
    return cluster


def configure_bootstrap(cluster, content=BOOTSTRAP_CONFIGURATION):
    """Give the master MetalK8s's bootstrap.yaml, and the cluster its version. Return the file."""
    path = cluster.master.tree.with_name("bootstrap.yaml")
    path.write_text(content)
    del cluster.master.pillar["networks"]
    cluster.opts["ext_pillar"] = [{"metalk8s": str(path)}]
    annotations = {"metalk8s.scality.com/cluster-version": cluster.version}
    metadata = {"name": "kube-system", "annotations": annotations}
    cluster.kube.put("/api/v1/namespaces", {"metadata": metadata})
    return path


def drift(cluster, *names):
    """Remove a label, which ``expand`` restores without the host."""
    for name in names:
        del cluster.node(name)["metadata"]["labels"][VERSION_LABEL]


def hold_lock(cluster, holder="a"):
    """Take the lock as the run ``run-of-HOLDER`` on another host."""
    return hold(cluster.context.leases(), cluster.clock, holder)


def read_lock(cluster):
    """Return the run's Lease if someone holds it."""
    leases = cluster.kube.objects[LEASES].values()
    return next((lease for lease in leases if lease["spec"].get("holderIdentity")), None)


def fail_requests(cluster, part, error, when=lambda: True):
    """Let the API requests that contain this text raise an error."""

    def fail(request):
        if part in request and when():
            raise error

    cluster.kube.fail = fail


def forbid_api(cluster):
    def fail(request):
        # The runner would catch an ordinary exception.
        raise SystemExit(f"the API was contacted: {request}")

    cluster.kube.fail = fail


def run(cluster, command):
    """Return the result of a command, which all of Salt's outputters must be able to print."""
    result = cluster.run(command)
    assert_serializable(result)
    return result


def show(cluster, command):
    """Return what a command prints on a terminal, on one line."""
    with mock.patch.dict(cluster.opts, TERMINAL):
        return " ".join(cluster.run(command)["text"].split())


@contextmanager
def listen():
    """Yield a list that receives the tag, without the run, and the data of each event."""
    events = []

    def fire(bus, tag, data):
        events.append((tag.split("/", 2)[2], data))
        return True

    with mock.patch.object(Heard, "fire", fire):
        yield events


def get_error(result):
    """Return the exit code and the code of a command's error, or of a preview's refusal."""
    error = result.get("error") or result.get("refusal") or {}
    return result.get("retcode", 0), error.get("code")


def list_codes(details):
    return [(each["code"], each["node"]) for each in details]


def list_problems(result):
    return list_codes((result.get("error") or result["refusal"])["problem_details"])


def list_steps(node):
    return [step["name"] for step in node["steps"]]


def index_nodes(report):
    return {node["name"]: node for node in report["nodes"]}
