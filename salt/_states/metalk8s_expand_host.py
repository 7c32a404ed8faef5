"""
States of a host that Salt's own states make slow or cannot express.
"""

from metalk8s_expand.boundary import state_boundary
from metalk8s_expand.clients.clock import Clock
from metalk8s_expand.loader import detect_mixed_installation
from metalk8s_expand.standalone import kubelet, secret_files, shell

__virtualname__ = "metalk8s_expand_host"


def __virtual__():
    reason = detect_mixed_installation(__file__)
    return (False, reason) if reason else __virtualname__


@state_boundary
def command(name, done, timeout=300):
    """
    Ensure that a shell command has been run, unless another one says that it is not needed.

    ``cmd.run`` with ``unless`` or ``onlyif`` does the same. But Salt then looks for a function
    ``cmd.mod_run_check`` and, to see that there is none, imports all of its state modules in each
    job. That takes one to two CPU seconds.

    name
        The command.
    done
        Command without a change that succeeds if ``name`` is not needed.
    timeout
        Seconds that each of the two may take.

    Raises DeployError with the end of the output if the command fails.
    """
    if shell.succeeds(done, timeout):
        return {}
    if not __opts__["test"]:
        shell.run(name, timeout)
    return {"command": "would run" if __opts__["test"] else "was run"}


@state_boundary
def ready(name, done, timeout=120):
    """
    Ensure that the API has the Node of this host as Ready before the first static Pod: a kubelet
    that sees its Node without a capacity denies a static Pod, and never tries it again.

    name
        Name of the node.
    done
        Command without a change that succeeds if there is nothing to wait for, for example because
        the host has its static Pods. A node must be able to start etcd while no API answers.
    timeout
        Seconds to wait.

    Raises DeadlineError with what the API says of the Node.
    """
    if not __opts__["test"] and not shell.succeeds(done, timeout):
        kubelet.wait_until_ready(name, timeout, Clock())
    return {}


@state_boundary
def secrets_kept(name, made_of):
    """
    Ensure that no secret of an existing cluster is lost, before the states that make the secrets of
    a new one. Changes nothing.

    name
        What the secrets are for.
    made_of
        For the path of each secret, a file that was made of it. If that file exists, or the host
        has an API server, the cluster uses the secret.

    Raises DeployError with the missing files.
    """
    secret_files.ensure_none_lost(made_of)
    return {}


@state_boundary
def own_pod_network(name, network):
    """
    Ensure that the kernel has no interfaces, routes and rules of a Pod network that this node does
    not belong to. No Pod starts beside the bridge of an earlier Node or cluster.

    If the kubelet runs already, its Node was deleted and has a new network since. Its Pods then
    start again. A node whose bridge has an address of its own network is left alone.

    name
        Name of the node.
    network
        Network of all Pods of the cluster.

    Raises DeadlineError if the Node has no network of Pods, and DeployError if something cannot be
    removed.
    """
    return kubelet.ensure_own_pod_network(name, network, Clock(), __opts__["test"])
