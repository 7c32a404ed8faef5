"""
Add nodes to a MetalK8s cluster from one declaration, and remove or replace them.

Declare the nodes under ``metalk8s_expand`` in the pillar of ``<master id>_master``. Every function
is idempotent: a second run changes nothing and says so. All functions accept ``--out=json``. Quote
globs so that the shell does not expand them. ``test=True`` means ``dry_run=True``; ``request``,
``work`` and ``stop`` have no dry run, and reject it. A default of None means that you can omit the
argument; passing null is an error.

That list of nodes and their settings is the declaration. A profile is a named set of roles, taints
and labels. A run is one invocation of a function that changes the cluster, such as ``expand``. It
holds a cluster-wide lock, so only one run is active at a time. A plan lists the steps that a run
would take, and its digest is a hash that identifies it. Preflight checks test a host before it is
changed. A node's API proxy is the local load balancer through which it reaches the API servers.

docs/errors.md lists the exit codes.

The ``problems`` of an error, the ``notes`` of a report and ``warnings`` are lists of messages. For
programs, ``problem_details``, ``note_details`` and ``warning_details`` have one entry for each
message, in the same order: a stable ``code`` (``general`` if there is no specific one), the
``node`` (or None), and the ``message`` without the words that introduce the node.
"""

import os
import sys

import salt.version


def _prefer_own_library():
    """Put the master's synced library ahead of the local minion's copy in ``sys.path``.

    When the master itself starts a runner, as for salt-api, Salt has added both directories.
    """
    master_utils = os.path.join(os.path.dirname(os.path.dirname(__file__)), "utils")
    synced = [path for path in sys.path if str(path).endswith("/extmods/utils")]
    if not synced or synced[0] == master_utils:
        return
    if os.path.isdir(os.path.join(master_utils, "metalk8s_expand")):
        sys.path.insert(sys.path.index(synced[0]), master_utils)


_prefer_own_library()

from metalk8s_expand import supported  # noqa: E402

# An old master's Python cannot import the rest of the library, so check the versions first.
_UNSUPPORTED_REASON = supported.describe_unsupported(salt.version.__saltstack_version__.major)
if _UNSUPPORTED_REASON:

    def runner_boundary(get_context, get_opts, read_only, on_failure):
        """Let this module be imported, so that ``__virtual__`` can say why it does not load."""
        return lambda function: function

else:
    import metalk8s_expand.commands.expand
    import metalk8s_expand.commands.health
    import metalk8s_expand.commands.logs
    import metalk8s_expand.commands.preflight
    import metalk8s_expand.commands.prepare
    import metalk8s_expand.commands.queue
    import metalk8s_expand.commands.reboot_node
    import metalk8s_expand.commands.register
    import metalk8s_expand.commands.remove_node
    import metalk8s_expand.commands.replace_node
    import metalk8s_expand.commands.report
    import metalk8s_expand.commands.status
    from metalk8s_expand.cluster.config.arguments import parse_node_name
    from metalk8s_expand.commands import lifecycle
    from metalk8s_expand.commands.boundary import runner_boundary
    from metalk8s_expand.commands.context import CommandContext
    from metalk8s_expand.loader import detect_mixed_installation

__virtualname__ = "metalk8s_expand"


def __virtual__():
    if _UNSUPPORTED_REASON:
        return (False, _UNSUPPORTED_REASON)
    reason = detect_mixed_installation(__file__, __opts__.get("extension_modules", ""))
    return (False, reason) if reason else __virtualname__


def _context():
    return CommandContext.from_opts(__opts__)


def _report_failure(function, arguments, error):
    lifecycle.report_failure(_context(), function, arguments, error)


def _boundary(read_only=False):
    """Check a function's arguments before it runs, and turn its errors into exit codes."""
    return runner_boundary(lambda: __context__, lambda: __opts__, read_only, _report_failure)


@_boundary(read_only=True)
def plan(
    nodes=None,
    preflight=False,
    profiles=None,
    max_parallel=None,
    redeploy=False,
    verbose=False,
    accept_loss=None,
    drain_timeout_s=600,
    **kwargs,
):
    """
    Show what ``expand`` would do, in which order and with which risks, without changing anything.

    Returns ``waves`` (which nodes are deployed, and how many at a time), ``control_plane`` and
    ``workers`` (for each node: its steps and their reasons, its current state, how it differs from
    the declaration, and why it is rejected, if it is), ``unchanged``, ``warnings`` with
    ``warning_details``, ``accepted_losses``, the plan's ``digest``, and ``refusal`` (the error that
    would prevent ``expand``, or None). Exits with that error's code, or with 5 if the run would
    reject some nodes and add the others.

    nodes
        Node names or globs, as a list or comma-separated. Defaults to all declared nodes.
    profiles
        Select only nodes with these profiles, as a list or comma-separated.
    preflight
        Also run the preflight checks on the hosts that would be changed. A failed check is reported
        in ``refusal``.
    max_parallel
        Maximum number of workers to deploy at a time. See ``expand``.
    redeploy
        Deploy the selected nodes again even if they already match their declaration. Requires
        ``nodes`` or ``profiles``. This also adds newly declared roles to a deployed node.
    verbose
        Also print the reason for every step and every field of each new Node, even if that takes
        more than one screen. The JSON always has all of this.
    accept_loss
        What a drain may lose. See ``expand``.
    drain_timeout_s
        Seconds to wait for a drain. See ``expand``.
    kwargs
        The settings of a single node that is not declared: ``profile``, ``address``,
        ``ssh``, … Do not confuse ``profile`` with ``profiles``, which selects declared nodes.

    CLI Example:

    .. code-block:: bash

        salt-run metalk8s_expand.plan
        salt-run metalk8s_expand.plan verbose=True
        salt-run metalk8s_expand.plan 'worker-*,infra-1' max_parallel=3
        salt-run metalk8s_expand.plan profiles=worker
        salt-run metalk8s_expand.plan worker-9 profile=worker address=10.200.0.19
    """
    return metalk8s_expand.commands.expand.plan(_context(), locals())


@_boundary(read_only=True)
def manifest(node, **kwargs):
    """
    Return a node's Node manifest as YAML, ready for ``kubectl apply --filename``.

    node
        Name of the node.
    kwargs
        The node's settings, if it is not declared: ``profile``, ``address``, ``ssh``, …

    CLI Example:

    .. code-block:: bash

        salt-run metalk8s_expand.manifest worker-1 > worker-1.yaml
        salt-run metalk8s_expand.manifest worker-9 profile=worker address=10.200.0.19 > node.yaml
    """
    return metalk8s_expand.commands.register.manifest(_context(), parse_node_name(node), kwargs)


@_boundary()
def register(node, dry_run=False, **kwargs):
    """
    Create a node's Node object, cordoned, or patch the fields that differ from the declaration.
    Returns the changes. Exits with 5 if they would stop Pods, which only ``expand`` can drain.

    node
        Name of the node.
    dry_run
        Return the changes without making them.
    kwargs
        The node's settings, if it is not declared: ``profile``, ``address``, ``ssh``, …

    CLI Example:

    .. code-block:: bash

        salt-run metalk8s_expand.register worker-1
    """
    return metalk8s_expand.commands.register.register(
        _context(), parse_node_name(node), kwargs, dry_run
    )


@_boundary(read_only=True)
def declare(nodes=None):
    """
    Generate a declaration from the cluster's existing Nodes, without changing anything.

    Use it for Nodes that were registered with the MetalK8s UI or kubectl. With this declaration,
    ``plan`` has nothing to do for a healthy node, and ``expand`` deploys any node that was never
    deployed.

    Prints YAML on a terminal. Otherwise returns ``declaration`` (its data), ``yaml``,
    ``undescribed`` (the Nodes that cannot be declared, such as the bootstrap node, each with the
    reason) and ``left_out`` (by node, the labels and taints that cannot be declared or that an
    agent may maintain, and other clients' NoExecute taints). Exits with 5 if a Node named in
    ``nodes`` cannot be declared.

    nodes
        Node names or globs, as a list or comma-separated. Defaults to all Nodes in the cluster.

    CLI Example:

    .. code-block:: bash

        salt-run metalk8s_expand.declare > declared.sls
        salt-run metalk8s_expand.declare 'worker-*' --out=json
    """
    return metalk8s_expand.commands.register.declare(_context(), nodes)


@_boundary(read_only=True)
def check_ssh(nodes=None, profiles=None):
    """
    Check, in parallel, that salt-ssh can use the hosts of declared nodes. Exits with 4 if any host
    fails.

    Returns ``reached`` (by node: the seconds taken, the Python version and its path),
    ``unreachable`` (by node: the error, with its ``cause``), ``warnings`` and ``warning_details``.

    nodes
        Node names or globs, as a list or comma-separated. Defaults to all declared nodes.
        An undeclared Node can be selected by its exact name.
    profiles
        Select only nodes with these profiles, as a list or comma-separated.

    CLI Example:

    .. code-block:: bash

        salt-run metalk8s_expand.check_ssh worker-1
    """
    return metalk8s_expand.commands.preflight.check_ssh(_context(), nodes, profiles)


@_boundary(read_only=True)
def host_keys(nodes=None, profiles=None):
    """
    Show the hosts' SSH host keys as lines to paste into the declaration, without changing anything.

    A key is verified if the node's accepted minion vouches for it, and no declared or known key
    contradicts it. Compare any other fingerprint with the one on the host's console before you
    declare it as ``ssh:host_key``. The keys are fetched over the same route as a login, including
    any jump host in the master's SSH configuration.

    nodes
        Node names or globs, as a list or comma-separated. Defaults to all declared nodes.
        An undeclared Node can be selected by its exact name.
    profiles
        Select only nodes with these profiles, as a list or comma-separated.

    Returns ``hosts``, ``verified`` (whether all of those are) and ``unreachable``. For each node,
    ``hosts`` has ``host``, ``port``, ``keys`` (each with ``type``, ``key`` and ``fingerprint``),
    ``verified`` (for the first key) and ``declared`` (``same``, ``other`` or None).
    Exits with 4 if a host presents no key.

    CLI Example:

    .. code-block:: bash

        salt-run metalk8s_expand.host_keys
        salt-run metalk8s_expand.host_keys 'worker-*' --out=json
    """
    return metalk8s_expand.commands.preflight.host_keys(_context(), nodes, profiles)


@_boundary(read_only=True)
def preflight(nodes=None, profiles=None):
    """
    Check that the hosts of declared nodes meet the requirements, and report all problems at once.

    Returns ``hosts`` (by node: passed, failed or unreachable), ``findings`` (each with ``node``,
    ``check``, ``code``, ``found``, ``wanted``, ``remedy`` and a ``severity`` of error, warning or
    unknown) and ``unreachable``. Exits with 3 if a check failed, or 4 if a host was unreachable.
    Warnings and unknown results do not fail the command.

    nodes
        Node names or globs, as a list or comma-separated. Defaults to all declared nodes.
    profiles
        Select only nodes with these profiles, as a list or comma-separated.

    CLI Example:

    .. code-block:: bash

        salt-run metalk8s_expand.preflight
        salt-run metalk8s_expand.preflight 'worker-*'
    """
    return metalk8s_expand.commands.preflight.preflight(_context(), nodes, profiles)


@_boundary()
def add_node(
    node,
    probe=None,
    plan=None,
    wait_s=0,
    dry_run=False,
    redeploy=False,
    confirm=False,
    verbose=False,
    accept_loss=None,
    drain_timeout_s=600,
    **kwargs,
):
    """
    Add one node. This is ``expand`` for a single node, which does not have to be declared.

    node
        Name of the node.
    probe
        Whether to test that Pods work on the node. See ``expand``.
    plan
        Digest of the plan to run. See ``expand``.
    wait_s
        Seconds to wait if another run holds the lock.
    dry_run
        Show what would be done, without changing anything. See ``expand``.
    redeploy
        Deploy the node again even if it already matches its declaration. This also adds newly
        declared roles to it.
    confirm
        Show the plan and ask for confirmation first. See ``expand``.
    verbose
        With ``dry_run`` or ``confirm``, print every detail of the plan. See ``plan``.
    accept_loss
        What a drain may lose. See ``expand``.
    drain_timeout_s
        Seconds to wait for a drain. See ``expand``.
    kwargs
        The node's settings, if it is not declared: ``profile``, ``address``, ``ssh``, …

    CLI Example:

    .. code-block:: bash

        salt-run metalk8s_expand.add_node worker-1
        salt-run metalk8s_expand.add_node worker-9 profile=worker address=10.200.0.19
    """
    return metalk8s_expand.commands.expand.expand(_context(), locals())


@_boundary()
def prepare(
    nodes=None,
    profiles=None,
    skip_failed=False,
    max_parallel=None,
    dry_run=False,
    confirm=False,
    plan=None,
    wait_s=0,
):
    """
    Check new hosts and install their minion, packages and images, so that a later ``expand`` is
    short. The cluster does not change: a prepared host has no Node, no etcd member, no running
    kubelet and none of the cluster's secrets. Its minion is stopped, and the master does not trust
    it until ``expand``. ``remove_node`` undoes it.

    Returns the report. Its ``prepared`` lists the selected hosts that are now prepared. Nodes that
    are already deployed are left alone.

    nodes
        Node names or globs, as a list or comma-separated. Defaults to all declared nodes.
    profiles
        Select only nodes with these profiles, as a list or comma-separated.
    skip_failed
        Skip hosts that are unreachable or do not meet the requirements, and continue with the rest.
    max_parallel
        Maximum number of hosts to prepare at a time, including control-plane hosts. The limits of
        ``expand`` apply.
    dry_run
        Check the hosts and show what would be done, without changing anything, as ``expand`` does.
    confirm
        Show the plan on standard error and ask for confirmation first, as ``expand`` does.
    plan
        Run only the plan with this digest from a dry run, or what a failed run has left of it.
    wait_s
        Seconds to wait if another run holds the lock. With 0, the command exits with 9 at once.

    CLI Example:

    .. code-block:: bash

        salt-run metalk8s_expand.prepare
        salt-run metalk8s_expand.prepare nodes='cp-1,worker-*' dry_run=True
        salt-run metalk8s_expand.prepare profiles=worker max_parallel=3
    """
    return metalk8s_expand.commands.prepare.prepare(_context(), locals())


@_boundary()
def expand(
    nodes=None,
    skip_failed=False,
    probe=None,
    plan=None,
    wait_s=0,
    profiles=None,
    max_parallel=None,
    dry_run=False,
    redeploy=False,
    confirm=False,
    verbose=False,
    accept_loss=None,
    drain_timeout_s=600,
):
    """
    Add and verify every declared node that is not in the cluster yet, or only the selected ones.

    nodes
        Node names or globs, as a list or comma-separated. Defaults to all declared nodes.
    profiles
        Select only nodes with these profiles, as a list or comma-separated.
    skip_failed
        Skip hosts that are unreachable or do not meet the requirements, and continue with the rest.
    probe
        By default, each deployed node must start a Pod that reaches another node's Pod, a Service
        and the cluster's DNS, and an inconclusive test is listed under ``untested``. True tests all
        selected nodes, and also fails if the test is inconclusive. False turns the test off.
    plan
        The digest that ``plan`` returned, or a prefix of it. You do not need to repeat the
        arguments of that ``plan``. Exits with 5 if the cluster or the declaration has changed since
        then.
    wait_s
        Seconds to wait if another run holds the lock. With 0, the command exits with 9 at once.
    max_parallel
        Maximum number of workers to deploy at a time, from 1 to 100. Overrides the declaration for
        this run. It is lowered to what the master can handle, which is at most 11 nodes with
        MetalK8s's default ``worker_threads``. Control-plane nodes are deployed one at a time.
        So are nodes that are in service, unless you pass this argument.
    dry_run
        Show what would be done, without changing anything or taking the lock. Returns the same as
        ``plan``, with ``preflight`` (the results of the host checks) and ``refusal`` (the error
        that would prevent the run, or None). Exits as ``plan`` does.
    redeploy
        Deploy the selected nodes again even if they already match their declaration. Requires
        ``nodes`` or ``profiles``. This also adds newly declared roles to a deployed node.
    confirm
        Show the plan on standard error and ask for confirmation before waiting for the lock. Only
        ``yes`` starts the run, and only the plan shown is run: if it has changed in the meantime,
        the command exits with 5. Any other reply, Ctrl-C or end of input changes nothing and exits
        with 10. Without a terminal, or in an orchestration, the command exits with 2. There is no
        prompt with ``dry_run`` or when there is nothing to do.
    verbose
        With ``dry_run`` or ``confirm``, print every detail of the plan. See ``plan``.
    accept_loss
        What may be lost if new labels or taints displace Pods: namespaces, globs, or the names that
        a refusal prints, as a list or separated by commas.
    drain_timeout_s
        Seconds to wait for each node's displaced Pods to be evicted, as their disruption budgets
        allow, and then again for their workloads to recover.

    CLI Example:

    .. code-block:: bash

        salt-run metalk8s_expand.expand
        salt-run metalk8s_expand.expand confirm=True
        salt-run metalk8s_expand.expand nodes='infra-1,worker-*' dry_run=True
        salt-run metalk8s_expand.expand profiles=worker max_parallel=3
        salt-run metalk8s_expand.expand plan=2c26b46b68ff
        salt-run metalk8s_expand.expand worker-1 redeploy=True
    """
    return metalk8s_expand.commands.expand.expand(_context(), locals())


@_boundary()
def reboot_node(
    nodes=None,
    profiles=None,
    sls=None,
    dry_run=False,
    confirm=False,
    plan=None,
    wait_s=0,
    drain_timeout_s=600,
    accept_loss=None,
    max_parallel=1,
    if_needed=False,
    window_s=None,
    power_off=False,
):
    """
    Drain, patch and reboot nodes: the workers first, and then the control plane one at a time.

    Returns the report, with ``patched_nodes`` and ``rebooted_nodes``. A dry run returns ``nodes``
    with their ``steps`` and ``staying_pods``, ``warnings``, ``accepted_losses``, ``refusal`` and
    the ``digest``. Every Pod is evicted, and a staying one returns after the uncordon. The first
    failure ends the run. Repeating the command within a day finishes it, and reboots no node twice.

    nodes
        Names or globs of up to 500 Nodes, as a list or comma-separated. They need not be declared.
        This or ``profiles`` is required. The bootstrap node is refused by name, and else skipped.
    profiles
        Select only declared nodes with these profiles, as a list or comma-separated.
    sls
        A state to apply between the drain and the reboot, from the saltenv ``base`` or else from
        the node's own. The declaration's ``deploy_timeout`` limits it, and then the boot.
    dry_run
        Show the order, the steps and the staying Pods, without changing anything.
    confirm
        Show the plan on standard error and ask for confirmation first, as ``expand`` does.
    plan
        Run only the plan with this digest from a dry run, or what a failed run has left of it.
    wait_s
        Seconds to wait if another run holds the lock. With 0, the command exits with 9 at once.
    drain_timeout_s
        Seconds for each of a node's waits for Pods: their eviction, the node's verification, and
        the recovery of their workloads.
    accept_loss
        What may be lost, as for ``remove_node``. It also ends the wait for a Job.
    max_parallel
        How many workers are rebooted at once. The declaration's ``max_parallel`` does not apply.
    if_needed
        Reboot a host only if ``dnf needs-restarting -r`` says so after the state, or cannot tell.
        Without ``sls``, the other nodes are not drained.
    window_s
        Start no node after this many seconds. If any are left, the command exits with 10, and the
        report's ``command`` does only those.
    power_off
        Power each host off instead, and go on once you have started it. If that takes longer than
        ``deploy_timeout``, repeat the command, on any day.

    CLI Example:

    .. code-block:: bash

        salt-run metalk8s_expand.reboot_node worker-1 dry_run=True
        salt-run metalk8s_expand.reboot_node 'worker-*' sls=patch confirm=True
    """
    return metalk8s_expand.commands.reboot_node.reboot_node(_context(), locals())


@_boundary()
def remove_node(
    node,
    force=False,
    dry_run=False,
    delete_emptydir_data=False,
    delete_bare_pods=False,
    delete_local_volumes=False,
    drain_timeout_s=600,
    wait_s=0,
    volumes=False,
    confirm=False,
    max_parallel=None,
    plan=None,
    accept_loss=None,
):
    """
    Remove nodes: their Pods, their etcd members, the cluster's files and processes on their hosts,
    their minion keys and their Node objects.

    Returns the report, including the ``plan`` that was run and its ``accepted_losses``. Everything
    that blocks the removal is reported before the first change. A host is only wiped once the
    workloads that have left it work again.

    node
        Name of the node, or up to 500 names as a list or separated by commas. Globs are not
        accepted. If any node is refused, nothing changes.
    force
        Confirm that the host is permanently powered off. It is neither drained nor wiped, its Pods
        and volumes are released, and the report lists the credentials that remain on it. This is
        rejected while the node shows any sign of life, and it never puts etcd's quorum at risk.
        It applies to every named node.
    dry_run
        Show the steps, anything that blocks the removal, and the Pods that would block the drain,
        without changing anything.
    delete_emptydir_data
        Also evict Pods that have emptyDir volumes. Their data is lost.
    delete_bare_pods
        Also evict Pods that have no controller to recreate them on another node.
    delete_local_volumes
        Remove the node even if it has bound PersistentVolumes that no other node can serve, and
        evict the Pods that use its disks. The volumes and disks are left untouched.
    drain_timeout_s
        Seconds to wait for each node's Pods to be evicted, as their disruption budgets allow, and
        then again for their workloads to recover.
    wait_s
        Seconds to wait if another run holds the lock. With 0, the command exits with 9 at once.
    volumes
        Remove the node even if it has Volumes of the MetalK8s storage operator. The Volumes and
        their disks are left untouched.
    confirm
        Show the plan on standard error and ask for confirmation first, as ``expand`` does. Only the
        plan shown is run: if it has changed in the meantime, the command exits with 5.
    max_parallel
        How many workers are drained and wiped at once. Defaults to the declared ``max_parallel``.
    plan
        Run only the plan with this digest from a dry run, or what a failed run has left of it.
    accept_loss
        What may be lost: namespaces, globs, or the names that a refusal prints, as a list or
        separated by commas.

    CLI Example:

    .. code-block:: bash

        salt-run metalk8s_expand.remove_node worker-1 dry_run=True
        salt-run metalk8s_expand.remove_node worker-1 confirm=True
        salt-run metalk8s_expand.remove_node worker-1 accept_loss='ci-*,shop/cache:data'
        salt-run metalk8s_expand.remove_node cp-1 force=True
        salt-run metalk8s_expand.remove_node worker-1,worker-2,cp-2 max_parallel=2
    """
    return metalk8s_expand.commands.remove_node.remove_node(_context(), locals())


@_boundary()
def replace_node(
    node,
    new=None,
    force=False,
    dry_run=False,
    confirm=False,
    plan=None,
    delete_emptydir_data=False,
    delete_bare_pods=False,
    delete_local_volumes=False,
    volumes=False,
    drain_timeout_s=600,
    probe=None,
    wait_s=0,
    accept_loss=None,
):
    """
    Replace a node with the host that the declaration now describes, or with another declared node.

    The new host is checked before anything changes. The old node is removed after its replacement
    has joined. With ``force``, or if its name or address is reused, it is removed first. Repeating
    the command resumes it, and never removes the replacement.

    Returns one report for both halves. Its ``replacement`` has the ``order``, etcd's fault
    tolerance in the ``stages``, and the ``lost_roles``, ``lost_labels`` and ``lost_taints``. A dry
    run returns these keys with the plans of the ``removal`` and the ``expansion``.

    node
        Name of the node to replace.
    new
        Name of the declared node that replaces it. By default, the name stays the same.
    force
        Confirm that the old host is permanently powered off, as in ``remove_node``.
    dry_run
        Check the new host, and show the plan and anything that blocks it, without changing
        anything.
    confirm
        Show the plan on standard error and ask for confirmation first. Only the plan shown is run.
    plan
        Run only the plan with this digest from a dry run, or what a failed run has left of it.
    delete_emptydir_data
        Also evict Pods that have emptyDir volumes. Their data is lost.
    delete_bare_pods
        Also evict Pods that have no controller to recreate them on another node.
    delete_local_volumes
        Remove the old node even if it has bound PersistentVolumes that no other node can serve.
        Their data is not copied to the new host.
    volumes
        Remove the old node even if it has Volumes of the MetalK8s storage operator. Their data is
        not copied to the new host.
    drain_timeout_s
        Seconds to wait for the drain, and then again for the workloads, as in ``remove_node``.
    probe
        Whether to run the Pod test on the new node, as in ``expand``.
    wait_s
        Seconds to wait if another run holds the lock. With 0, the command exits with 9 at once.
    accept_loss
        What may be lost, as in ``remove_node``.

    CLI Example:

    .. code-block:: bash

        salt-run metalk8s_expand.replace_node cp-1 force=True dry_run=True
        salt-run metalk8s_expand.replace_node cp-1 force=True
        salt-run metalk8s_expand.replace_node worker-1 new=worker-9 confirm=True
    """
    return metalk8s_expand.commands.replace_node.replace_node(_context(), locals())


@_boundary()
def request(node=None, retry=False):
    """
    Queue a node that the declaration lists, so that the function ``work`` adds it later.

    Salt's reactor calls this function in response to an event.

    Returns ``node`` and ``changed``, which says whether the queue changed: requesting a node twice
    queues it once. If the node is not declared, nothing is queued and the command exits with 2.

    node
        Name of one declared node.
    retry
        Retry a request that has failed too many times.

    CLI Example:

    .. code-block:: bash

        salt-run metalk8s_expand.request worker-1
        salt-run metalk8s_expand.request worker-1 retry=True
    """
    return metalk8s_expand.commands.queue.request(_context(), node, retry)


@_boundary()
def work():
    """
    Add the nodes that ``request`` has queued. The master's scheduler calls this function. Only one
    expansion runs at a time: if another run holds the lock, this does nothing and exits with 0.

    Returns ``report`` (the expansion's report, if one ran), ``done`` (the nodes that already
    existed), ``locked`` (the lock's holder, if another run is active) and ``queue`` (the remaining
    requests).

    CLI Example:

    .. code-block:: bash

        salt-run metalk8s_expand.work
    """
    return metalk8s_expand.commands.queue.work(_context())


@_boundary(read_only=True)
def status(follow=False, certificates=True, verbose=False):
    """
    Show the state of the cluster, its nodes and recent runs.

    Returns an ``overview`` of the cluster, the state of each declared node, the certificate that
    expires first on each node, ``undeclared`` (Nodes that are not declared), ``now`` (the
    active or interrupted run), ``queue`` (pending requests from events), ``runs`` (the IDs of past
    runs), ``history`` (the command, outcome, nodes and duration in seconds of the last ten runs)
    and ``configuration`` (which kubeconfig is in use). Minions that are down delay the result by
    about ten seconds and are reported as unknown.

    ``overview`` contains ``nodes`` (``total`` and ``ready``, also by role), ``etcd`` (members,
    leader, alarms, ``db_size`` in bytes, and ``failures``, the number of further member failures it
    can tolerate), ``api_servers`` (``answering`` and ``missing``), ``dns`` (``ready`` and
    ``wanted`` Pods, and their nodes), ``proxies_behind`` (nodes with a stale API proxy) and
    ``lock`` (run, command, user, host and times). A section that cannot be read does not fail the
    command: its ``unknown`` key, normally None, gives the cause. If the declaration is invalid,
    ``error`` lists all its problems and the command exits with 2, but everything else is still
    shown.

    ``saltenvs`` has, for each MetalK8s saltenv, its ``version``, whether that release is ``known``,
    which ``adjustments`` apply to its deployment, and the ``reason`` if some do not. Without
    ``verbose``, the adjustments are all ``unknown``.

    follow
        First stream the progress of the active run until it finishes.
    certificates
        Also query the minions for their certificates.
    verbose
        Render each saltenv's deployment to find its adjustments, which takes as long as planning a
        new node. Also print them, the whole overview, the certificates that do not expire soon, the
        kubeconfig's path and the cluster's settings with their sources.

    CLI Example:

    .. code-block:: bash

        salt-run metalk8s_expand.status
        salt-run metalk8s_expand.status follow=True
    """
    return metalk8s_expand.commands.status.status(_context(), follow, certificates, verbose)


@_boundary()
def stop(wait_s=0):
    """
    Stop the active run once its current steps have finished. To resume it, repeat the command that
    started it.

    Returns ``run``, ``holder`` and whether the run has ``ended``. Exits with 0 even if no run is
    active.

    wait_s
        Seconds to wait for the run to stop. Exits with 7 if it does not stop in time.

    CLI Example:

    .. code-block:: bash

        salt-run metalk8s_expand.stop wait_s=600
    """
    return metalk8s_expand.commands.status.stop(_context(), wait_s)


@_boundary(read_only=True)
def health(nodes=None, profiles=None, probe=False, verbose=False):
    """
    Check the cluster and its declared nodes: API, etcd, Nodes, static Pods, CoreDNS, certificates.

    Returns ``healthy``, ``nodes`` (how many are declared), ``checked`` (how many of them were
    checked), ``untested`` (what was not tested), ``warnings`` (certificates that expire soon) and
    ``warning_details``. It also returns ``certificates``, ``history`` (the last three runs) and
    ``overview``, in the same format as ``status``. Exits with 8 if a check fails or is
    inconclusive, and ``error`` then lists all problems. Hosts that are ``prepared`` and have not
    joined yet are listed under that key, and are not a problem.

    nodes
        Node names or globs, as a list or comma-separated. Defaults to all declared nodes. A Node
        that is not declared, such as the bootstrap node, can be selected by its name.
    profiles
        Select only nodes with these profiles, as a list or comma-separated.
    probe
        Also run the Pod test of ``expand`` on each Ready node. No node is cordoned.
    verbose
        Also print the whole overview, the certificates that expire first, and the last runs. The
        JSON always has them.

    CLI Example:

    .. code-block:: bash

        salt-run metalk8s_expand.health
        salt-run metalk8s_expand.health probe=True
    """
    return metalk8s_expand.commands.health.health(_context(), nodes, profiles, probe, verbose)


@_boundary(read_only=True)
def report(run=None, format="text", content=False):
    """
    Show the report of a past run as text, as an HTML page or as a trace.

    A run that was refused, has crashed or was killed has a report too, with its ``error``, no
    ``nodes``, and its function in ``attempt``. Every report has ``versions`` and ``tracebacks``.

    run
        The run's ID, as returned by ``expand`` and ``status``. Defaults to the last run.
    format
        ``text`` prints the report. ``html`` returns the path of the HTML report on the master, a
        single file that works offline. ``trace`` returns the steps in Chrome's trace format, which
        you can open at https://ui.perfetto.dev.
    content
        With ``format=html``, return the HTML itself instead of its path.

    CLI Example:

    .. code-block:: bash

        salt-run metalk8s_expand.report
        salt-run metalk8s_expand.report format=html
        salt-run metalk8s_expand.report format=html content=True > report.html
        salt-run metalk8s_expand.report 20261129090824 format=trace > trace.json
    """
    return metalk8s_expand.commands.report.report(_context(), run, format, content)


@_boundary(read_only=True)
def logs(node, lines=50):
    """
    Show the latest log lines of a node's minion, kubelet, containerd and static Pods, without
    changing anything.

    The logs are read through the node's minion, or over SSH if the minion does not respond. Private
    keys, tokens, passwords and kubeconfig credentials are redacted, and control characters are
    escaped.

    A unit that is not running is listed first, with its result, the command that failed and any
    local drop-in files. Lines that differ only in their numbers, whether consecutive or in a
    repeating cycle, are collapsed into one line with a count. If a unit has failed, the other logs
    show only warnings and errors. The containerd log is filtered this way whenever it has any.

    Returns ``node``, ``lines``, ``over`` (``salt`` or ``ssh``), ``notes`` and ``parts``. Each part
    has ``part``, ``source`` (the file or command), ``lines``, ``times`` (how often each line was
    logged), ``left_out`` (the number of informational lines omitted), ``cut`` (whether the log has
    earlier lines), ``problem`` (why there are no lines, or None) and ``state`` (lines that explain
    why the unit is not running). Exits with 2 if the node is unknown, or 4 if the host is
    unreachable.

    node
        Name of a declared node, a Node object or a minion.
    lines
        Maximum number of lines per log, from 1 to 1000. Only the last 1000 lines of each log are
        read, within ten seconds, and at most 32 KiB of each are shown.

    CLI Example:

    .. code-block:: bash

        salt-run metalk8s_expand.logs worker-1
        salt-run metalk8s_expand.logs worker-1 lines=200 --out=json
    """
    return metalk8s_expand.commands.logs.logs(_context(), node, lines)


@_boundary(read_only=True)
def trees():
    """
    Show where this extension is installed, to help you configure or check the master.

    Returns:

    * ``library``: the directory of the Python library.
    * ``packaged``: with pip, the directory to add to ``file_roots`` on a master without MetalK8s.
    * ``packaged_beside``: with pip, the directory to add on MetalK8s. It overrides none of
      MetalK8s's files. Both are None if the extension was not installed with pip.
    * ``pillar_guard``: the directory to list in ``pillar_roots`` before your own, so that a mistake
      in the declaration cannot break the master's pillar. It is None if ``saltutil.sync_all``
      copied the library, because that copies only Python files.
    * ``served``: for each saltenv, the ``file_roots`` that contain ``deploy_node.sls``.
    * ``declared``: whether the master's pillar has the key ``metalk8s_expand``.

    CLI Example:

    .. code-block:: bash

        salt-run metalk8s_expand.trees
    """
    return metalk8s_expand.commands.status.trees(_context())
