"""
Host states for which Salt has no equivalent, or only a slow one.
"""

from metalk8s_expand.commands.boundary import state_boundary
from metalk8s_expand.deployments.standalone.host import kubelet, secret_files, shell
from metalk8s_expand.loader import detect_mixed_installation
from metalk8s_expand.platform.clock import Clock

__virtualname__ = "metalk8s_expand_host"


def __virtual__():
    reason = detect_mixed_installation(__file__)
    return (False, reason) if reason else __virtualname__


@state_boundary
def command(name, done, timeout=300):
    """
    Run a shell command, unless a check shows that it is not needed.

    This is equivalent to ``cmd.run`` with ``unless``, but faster. For ``unless`` and ``onlyif``,
    Salt searches for a function ``cmd.mod_run_check``, and imports every state module to find that
    there is none. That costs one to two seconds of CPU time in each job.

    name
        The command.
    done
        Read-only command that succeeds if ``name`` does not need to run.
    timeout
        Timeout for each of the two commands, in seconds.

    If the command fails, the comment contains the end of its output.
    """
    if shell.succeeds(done, timeout):
        return {}
    if __opts__["test"]:
        return {"command": "would run"}
    shell.run(name, timeout)
    return {"command": "was run"}


@state_boundary
def ready(name, done, timeout=120):
    """
    Wait until this host's Node is Ready. Apply this before the first static Pod: a kubelet whose
    Node has no capacity yet rejects static Pods and never retries them.

    name
        Name of the node.
    done
        Read-only command that succeeds if there is no need to wait, for example because the host
        already has its static Pods. A node must be able to start etcd while the API is down.
    timeout
        Seconds to wait.

    On timeout, the state fails with the reason why the Node is not Ready.
    """
    if not __opts__["test"] and not shell.succeeds(done, timeout):
        kubelet.wait_until_ready(name, timeout, Clock())
    return {}


@state_boundary
def secrets_kept(name, made_of):
    """
    Check that no secret of an existing cluster is missing. Apply this before the states that
    generate secrets for a new cluster. It changes nothing.

    name
        What the secrets are for.
    made_of
        Mapping from the path of each secret to a file that was derived from it. The secret is
        considered in use if that file exists, or if the host has an API server.

    On failure, the comment lists the missing files.
    """
    secret_files.ensure_none_lost(made_of)
    return {}


@state_boundary
def own_pod_network(name, network):
    """
    Remove the interfaces, routes and rules of a Pod network that this node does not belong to. No
    Pod can start while the bridge of an earlier Node or cluster exists.

    This also covers a running kubelet whose Node was deleted and recreated. flannel is then
    restarted, and so are the Pods if the Node has a different podCIDR.

    name
        Name of the node.
    network
        Pod CIDR of the whole cluster.

    Fails if the Node is not assigned a podCIDR in time, or if something cannot be removed.
    """
    return kubelet.remove_stale_pod_network(name, network, Clock(), __opts__["test"])
