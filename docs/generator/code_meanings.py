"""What each code of an error, a problem, a warning, a note or a preflight finding means.

``docs/generate.py`` turns this into ``docs/errors.md``, and a test compares it with the codes in
the source.

A meaning must hold wherever its code is used. The name of a preflight check is a code too, and its
meaning comes from the check's docstring.
"""

MEANINGS = {
    "address-duplicate": (
        "Another host, Node or machine on the network has one of the host's addresses."
    ),
    "address-mismatch": (
        "MetalK8s would deploy the host at another address than the declared one, so no etcd"
        " member was added."
    ),
    "address-missing": "The host does not have its declared address.",
    "address-of-dead-node": (
        "One of the host's addresses still belongs to a Node that is out of service or is being"
        " replaced."
    ),
    "api-conflict": "Another client changed or deleted a Kubernetes object during a write.",
    "api-error": "The Kubernetes API responded with an error status.",
    "api-forbidden": "The master's kubeconfig lacks the permission for a request.",
    "api-invalid-response": (
        "The Kubernetes API returned invalid JSON. The kubeconfig may point to another kind of"
        " server."
    ),
    "api-proxies-outdated": "Some API proxies could not be given the current list of API servers.",
    "api-proxies-restart": (
        "The run may restart the API proxy of these nodes, which briefly cuts them off from the"
        " API."
    ),
    "api-proxies-skipped": (
        "Some API proxies stay outdated because their node or minion is down. This does not fail"
        " the run."
    ),
    "api-proxies-unknown": "The plan could not find out which API proxies are outdated.",
    "api-proxies-updated": "The run has updated the list of API servers in these API proxies.",
    "api-proxy-not-ready": (
        "The API did not respond in time after the bootstrap node's API proxy was restarted."
    ),
    "api-proxy-not-redundant": (
        "The node's API proxy lists too few of the ready API servers to survive the loss of one."
    ),
    "api-server-not-ready": "The node's API server is unreachable or not ready.",
    "api-unreachable": "The connection to the Kubernetes API failed.",
    "artifact-download-failed": (
        "The host could not download an archive from the standalone deployment's artifact store."
    ),
    "artifact-unpack-failed": "The host could not unpack an archive of the standalone deployment.",
    "boot-timeout": "The host has not shut down, or has not come back, within `deploy_timeout`.",
    "bootstrap-backup": (
        "Take a backup: new masters have no copy of the last one, or it may declare a removed node."
    ),
    "bootstrap-node": "The bootstrap node runs the command, so it has to be rebooted by hand.",
    "bootstrap-node-spare": "etcd, the API and the Pod network work without the bootstrap node.",
    "bootstrap-node-missing": (
        "No Node has the bootstrap role, so the standalone deployment has no CA."
    ),
    "ca-invalid-response": (
        "The CA minion's response was malformed, or lacked a certificate for the requested key."
    ),
    "ca-minion-unreachable": "The minion that signs certificates does not respond.",
    "cannot-wipe": (
        "The removal is refused because the SSH user does not become root, or the host has a"
        " read-only file system."
    ),
    "certificate-expired": "A certificate on the node has expired.",
    "certificate-expiring": "A certificate on the node expires soon.",
    "certificate-not-served": "A process still serves its old certificate after a renewal.",
    "certificate-rejected": "The CA minion refused to sign the node's certificates.",
    "certificates-unknown": "The node's certificates could not be read.",
    "cgroups-v1": (
        "The host uses cgroup v1, which the kubelet rejects by default since Kubernetes 1.35."
    ),
    "cluster-secret-lost": (
        "A key that the standalone cluster depends on is missing, and must be restored from a"
        " backup."
    ),
    "cluster-needs-node": "The ingress address, the last registry node or a taint would be lost.",
    "cluster-unhealthy": (
        "`health` found problems, or a run did not start because the cluster is unhealthy."
    ),
    "command-failed": "A shell command of the standalone deployment failed on the node.",
    "command-timeout": "A shell command of the standalone deployment timed out on the node.",
    "conflict": "Another client changed an object, or the object contradicts the declaration.",
    "container-runtime-unavailable": "containerd cannot list its images on the node.",
    "control-plane-unhealthy": (
        "The control plane or etcd's quorum did not become healthy enough for the node to join."
    ),
    "controller-manager-restart-failed": (
        "A controller manager could not be stopped, or did not come back in time."
    ),
    "cordon-removed": "The node's deployment will remove a cordon that another client has set.",
    "coredns-on-one-node": "The replicas of CoreDNS stay on one node, as an eviction failed.",
    "coredns-restarts-early": (
        "MetalK8s restarts CoreDNS while the new infra node is still cordoned, so repeat the"
        " restart afterwards."
    ),
    "coredns-unavailable": "Too few CoreDNS replicas are available.",
    "daemon-set-pod-rejected": (
        "A DaemonSet in `kube-system` has failed to create its Pod for the node. The message"
        " quotes the reason."
    ),
    "daemon-set-pods-missing": "The node did not get the Pods of the DaemonSets in `kube-system`.",
    "dead-bgp-peers": (
        "Some Nodes are not Ready, so Calico on a new node waits before it sets up routes."
    ),
    "declaration-empty": "The declaration lists no node.",
    "declaration-missing": "The master's pillar has no key `metalk8s_expand`.",
    "dependents-unknown": (
        "MetalK8s's Volumes, or other objects that may depend on the node, could not be listed."
    ),
    "deployment-failed": "The deployment or the verification of a node failed.",
    "deployment-failed-late": (
        "The node works, but its last deployment failed after uncordoning it."
    ),
    "deployment-unfinished": (
        "The node's deployment or verification was started and has not finished."
    ),
    "discovered-disks-orphaned": (
        "DiscoveredPhysicalDisk objects will still describe the disks of the removed host."
    ),
    "disk-pressure": "A file system of the host is too full for the kubelet's eviction thresholds.",
    "disruption-budget": (
        "A disruption budget can never spare all the Pods that can only run on a node."
    ),
    "dns-loopback-only": "The host has only name servers on loopback, which Pods cannot reach.",
    "dns-unresolved": "The host cannot resolve names that it needs.",
    "drain-timeout": "Pods were still on the node after `drain_timeout_s`.",
    "duplicate-host": (
        "Another machine uses the node's name. It is usually a clone or an old host. The preflight"
        " fails, and so does `health` if the node is Ready."
    ),
    "earlier-job-running": (
        "A Salt job of an interrupted run is still running, or did not stop when it was killed."
    ),
    "epoch-file-corrupt": "`/etc/metalk8s/expand-epoch` on the host does not contain a number.",
    "epoch-file-locked": (
        "Another process on the host held the lock on the epoch file for too long."
    ),
    "epoch-file-unwritable": "The host cannot write `/etc/metalk8s/expand-epoch`.",
    "etcd-alarm": "etcd has an active alarm, so nothing was started.",
    "etcd-cluster-mismatch": "An etcd endpoint belongs to another cluster.",
    "etcd-data-exists": (
        "A new etcd cluster was requested, but the host has the data of an earlier one."
    ),
    "etcd-data-mismatch": (
        "The host's etcd data belongs to another member or cluster, or its disk is not mounted."
    ),
    "etcd-data-not-mounted": (
        "A new etcd cluster was requested, but a disk that may hold earlier data is not mounted."
    ),
    "etcd-even-members": (
        "etcd will have an even number of members, which tolerates no more failures than one fewer."
    ),
    "etcd-invalid-response": "An etcd member's response could not be parsed.",
    "etcd-leader-not-found": (
        "The leader that should hand over its leadership is not a started etcd member."
    ),
    "etcd-member-replaced": "The deployment removed the node's etcd member and added a new one.",
    "etcd-no-endpoints": (
        "No Node with the etcd role has an address, so there is no cluster to join."
    ),
    "etcd-no-started-member": "etcd's member list has no started member for the new one to join.",
    "etcd-promotion-timeout": "The etcd learner did not start or catch up in time to be promoted.",
    "etcd-request-rejected": "etcd rejected a request. The message quotes its reason.",
    "etcd-stop-timeout": "etcd on the host did not stop after its manifest was removed.",
    "etcd-unhealthy": "etcd did not regain a healthy quorum while the removal was being planned.",
    "etcd-unreachable": (
        "An etcd member, or every member, does not respond or cannot serve requests."
    ),
    "eviction-not-allowed": (
        "The drain found Pods whose loss is not accepted, or not in the approved plan."
    ),
    "extension-not-synced": "The master's synced modules lack the extension. Run `install` again.",
    "file-server-unreadable": "The Salt master's file server cannot be read.",
    "filesystem-noexec": (
        "salt-ssh would have to load compiled modules from a file system that is mounted `noexec`."
    ),
    "filesystem-read-only": "A file system that the deployment writes to is read-only.",
    "filesystem-unsuitable-for-etcd": (
        "The file system of `/var/lib/etcd` is not suitable for etcd's data."
    ),
    "filesystem-unsuitable-for-images": (
        "The file system of `/var/lib/containerd` may not support container images."
    ),
    "filesystem-xfs-ftype": (
        "`/var/lib/containerd` is on XFS with `ftype=0`, which overlayfs cannot use."
    ),
    "general": "The message has no more specific code.",
    "host-data-kept": "The removal leaves this data on the host.",
    "host-down": "The host has stopped responding during a step, or has not come back.",
    "host-inspection-failed": "The script that gathers the host's facts printed none.",
    "host-is-missing": (
        "The removal is refused because nothing responds at the node's address, or a machine that"
        " is not known to be its host does."
    ),
    "host-is-on": (
        "The removal is refused because `force=True` was given, but the host is reachable."
    ),
    "host-key-scan-failed": "The host presented no SSH host key.",
    "host-key-unknown": (
        "The host's SSH key is neither declared nor in `known_hosts`, so the login would be"
        " refused."
    ),
    "host-not-new": "The host cannot be prepared because it already has a Node or a minion.",
    "host-not-wiped": (
        "A host was left untouched because it is off, is not known to be the node's, or is no"
        " longer at the declared address."
    ),
    "host-rebooted": "The host rebooted during each of four attempts at a step.",
    "host-rejected-request": "The host refused a step of its reset, and nothing was changed there.",
    "host-reset-failed": "A part of the host's reset failed. The problems list which.",
    "hostname-duplicate": "The host has the hostname of another node.",
    "hostname-mismatch": "The hostname differs from the node's name.",
    "hosts-unreachable": "One or more hosts could not be checked over SSH.",
    "html-report-not-written": "The run's HTML report could not be saved.",
    "image-import-failed": "containerd could not import the standalone deployment's images.",
    "indispensable": (
        "The removal is refused because this is the bootstrap node, the CA node or the last"
        " working master."
    ),
    "inspection-failed": (
        "The saltenv's deployment could not be inspected, or is not recognized. So the host cannot"
        " be prepared, or the node cannot join etcd safely."
    ),
    "internal-error": "An unexpected error occurred. Please report it as a bug.",
    "interpreter-died": (
        "On Salt 3002, the bundled Python exited during the call. Run the same command again."
    ),
    "invalid-argument": "An argument is unknown, missing, ambiguous or has an invalid value.",
    "invalid-declaration": "The declaration is invalid or incomplete. The problems list each key.",
    "invalid-epoch": "`orchestrate:epoch` in the pillar is not a positive integer.",
    "invalid-field": "This problem concerns one key of the declaration, or one argument.",
    "invalid-host-response": "A script on the host returned a result of an unexpected form.",
    "invalid-input": "The declaration or an argument is invalid.",
    "invalid-master-config": "The master option `metalk8s_expand` or `ssh_options` is malformed.",
    "invalid-ssh-annotations": "The Node's SSH annotations are invalid.",
    "invalid-target": "The roster cannot match this salt-ssh target.",
    "ipv6-unsupported": "An address or a network is IPv6, but MetalK8s deploys only IPv4 clusters.",
    "job-cache-unwritable": (
        "The Salt master cannot write to its job cache, so nothing was started."
    ),
    "kernel-modules-disabled": (
        "A setting on the host keeps a required kernel module from loading, now or after a reboot."
    ),
    "kubeconfig-unreadable": "The master's kubeconfig cannot be loaded.",
    "kubelet-lease-missing": "The node's kubelet has no Lease.",
    "kubelet-lease-stale": "The node's kubelet has stopped renewing its Lease.",
    "kubelet-state-unknown": (
        "The kubelet's Lease did not show in time whether the node is alive, so the removal did"
        " not continue."
    ),
    "kubelet-unreachable": (
        "The kubelet's port is unreachable, so `kubectl logs` and `kubectl exec` fail for the node."
    ),
    "labels-not-kept": (
        "The replacement will lack these labels of the old node, unless you declare them."
    ),
    "leader-transfer-failed": "No other etcd member took over the leadership in time.",
    "learner-cleaned-up": "The run promoted or removed an etcd learner that a deployment had left.",
    "learner-remains": (
        "The node's etcd member may still be a learner. Repeat the command before you add another"
        " member."
    ),
    "learner-removal-unsafe": (
        "An etcd learner was kept because the quorum guard rejects its removal."
    ),
    "lease-conflict": "Another client keeps changing the lock's Lease, or has deleted it.",
    "leftovers-files": (
        "The host has files of a previous cluster or node, or would still have them after its"
        " reset."
    ),
    "leftovers-interfaces": "The host has network interfaces of another Pod network.",
    "leftovers-roles": "The host has static Pods or data of a role that the node does not have.",
    "links-down": "The host's interface on the control plane or the workload plane is down.",
    "links-mtu-too-small": "The MTU of the host's workload plane interface is below the cluster's.",
    "links-no-carrier": (
        "The host's interface on the control plane or the workload plane has no carrier."
    ),
    "links-packet-loss": (
        "Full-size packets from the host do not reach other nodes on the workload plane."
    ),
    "local-volumes": ("A PersistentVolume would stay behind on the node."),
    "lock-lost": "The run no longer holds the lock, and has stopped making changes.",
    "locked": "Another run holds the lock.",
    "login-failed": (
        "The removal is refused because a machine responds at the node's address, but the SSH"
        " login fails."
    ),
    "logs-unavailable": "The node's logs could be read through neither Salt nor SSH.",
    "machine-id-duplicate": "Another host or Node has the same machine ID.",
    "machine-id-missing": "The host has no machine ID.",
    "master-option-ignored": "A master option is misspelled, or has two different values.",
    "may-join-early": (
        "The reactor or a queued request can add these prepared hosts before you run `expand`."
    ),
    "member-removal-failed": "etcd did not remove the node's member in time.",
    "member-still-present": "The host was not wiped because etcd may still have a member on it.",
    "member-without-node": "An etcd member has no Node with the etcd role.",
    "membership-change-in-progress": (
        "An interrupted run is still deploying another etcd node, and only one member may change"
        " at a time."
    ),
    "minion-blackout": "A minion is in blackout mode, and rejects jobs.",
    "minion-busy": "Another state job kept a minion busy until the step timed out.",
    "minion-install-failed": (
        "The standalone deployment could not install or start the host's minion."
    ),
    "minion-key-denied": (
        "An unknown machine has presented another minion key for the node's name. This is only a"
        " warning, because anyone can do that."
    ),
    "minion-key-mismatch": (
        "The master has another minion key for the node than the host shows over SSH."
    ),
    "minion-key-missing": "The minion did not present its key to the master in time.",
    "minion-key-reappeared": (
        "The minion's key still exists after its deletion, so a minion with that ID is probably"
        " running."
    ),
    "minion-key-rejected": "The master has rejected or denied the minion's key.",
    "minion-key-unreadable": "The minion's public key could not be read over SSH.",
    "minion-not-stopped": (
        "The master no longer trusts the minion of a prepared host, but could not stop it."
    ),
    "minion-restart-failed": "The minion could not be restarted over SSH.",
    "minion-unreachable": "The node's minion does not run jobs.",
    "minion-unresponsive": "The node's minion does not respond.",
    "minion-upgrade-unfinished": "MetalK8s is still upgrading or restarting the host's minion.",
    "minion-without-node": (
        "The master accepts a minion that has no Node, and is not about to get one."
    ),
    "monitoring-volumes": (
        "Create Volumes on the new infra nodes, because the monitoring Pods stay Pending without"
        " them."
    ),
    "namespace-missing": (
        "The API server does not find the namespace that the run has just created. Repeat the"
        " command."
    ),
    "network-family": (
        "The declared address is of another IP family than the Pod or Service network."
    ),
    "network-mismatch": "The declaration's networks contradict the cluster's.",
    "network-overlap": "The host has an address inside the Pod or Service network.",
    "no-matching-node": "The names, globs or profiles select no node.",
    "no-terminal": "`confirm=True` has no terminal to ask on.",
    "node-already-declared": "The arguments describe a node that is already declared.",
    "node-already-deployed": "A request was dropped, because an event only adds a new node.",
    "node-already-rebooted": "An earlier run has finished the node, or has told it to shut down.",
    "node-busy": "A job of an interrupted run is still running on the node.",
    "node-change-blocked": (
        "The Node was not updated because the declared change is not allowed in place."
    ),
    "node-cordoned": "The Node is cordoned. The message says by whom.",
    "node-deleted": "The Node was deleted during the run.",
    "node-drift": "The Node's roles, labels or taints differ from its declaration.",
    "node-failed": "The node has failed in the run that `status` shows.",
    "node-has-finalizers": "The Node had finalizers. Only reports up to 0.7.0 have this note.",
    "node-in-progress": "The run that `status` shows is working on the node.",
    "node-is-alive": (
        "The removal is refused or stopped because the node shows a sign of life, although its"
        " host is unreachable or said to be off."
    ),
    "node-leaving": ("The node's removal or replacement has begun, so it is left out."),
    "node-list-outdated": (
        "The ingress Service or node-problem-detector's peer list still has a removed node."
    ),
    "node-not-declared": "The declaration does not list a named node.",
    "node-not-deployed": "Certificates cannot be renewed because no deployed Node has this name.",
    "node-not-describable": "`declare` cannot express this Node as a declaration.",
    "node-not-found": "The name is neither declared nor known to the cluster.",
    "node-not-in-service": (
        "The node is not fully deployed, or is being deleted, so it is not rebooted."
    ),
    "node-not-ready": "The Node is not Ready, or did not become Ready in time.",
    "node-not-rebooted": "With `if_needed=True`, dnf sees no need to reboot the host.",
    "node-not-registered": "The node has no Node object.",
    "node-partly-removed": (
        "A failed removal has left the node cordoned or partly removed, or its Node, etcd member or"
        " minion key was back at the end. The same command finishes it."
    ),
    "node-plan-changed": "This node's part of the plan has changed since the digest was created.",
    "node-rebooted": "With `if_needed=True`, the host was rebooted. The message says why.",
    "node-rejected": (
        "The plan rejects the node, so it was left unchanged. The message has the reason."
    ),
    "node-rejects-pods": (
        "A condition such as `DiskPressure`, or the out-of-service taint, keeps Pods off the Node."
    ),
    "node-removed": (
        "The node was removed, so it is skipped until it is named, or gets another host."
    ),
    "node-roles-unknown": (
        "A minion's pillar cannot be compiled because the API is unavailable and the declaration"
        " has errors."
    ),
    "node-skipped": "The run skipped the node. The message has the reason.",
    "node-still-declared": "The removed or replaced node is still declared. It stays out.",
    "node-terminating": "The Node has been deleted, but a finalizer keeps it in the API.",
    "node-unchanged": "The node already matches its declaration.",
    "node-unhealthy": "The node did not become healthy in time. The problems say what is wrong.",
    "not-confirmed": "The plan was not confirmed, so nothing was changed.",
    "nothing-to-remove": "No old node is left, so the replacement only did the remaining work.",
    "nothing-to-replace": "No old node is left, and the replacement has no work to do.",
    "old-pods-remain": "Pods of an earlier Node of the same name are not being deleted.",
    "operator-volumes": ("A Volume of MetalK8s's storage operator would stay behind on the node."),
    "orchestration-died": (
        "An orchestration's process exited without a result. It was killed, or the master ran out"
        " of memory."
    ),
    "orchestration-failed": (
        "States of an orchestration such as `deploy_node` failed. The problems list them."
    ),
    "orchestration-running": (
        "Another orchestration, such as a MetalK8s upgrade or deployment, is running."
    ),
    "orchestration-timeout": "An orchestration did not return in time, and may still be running.",
    "other-operation": (
        "The removal is refused because another run, or an operation of MetalK8s, is active."
    ),
    "overlapping-budgets": (
        "Several disruption budgets select each remaining Pod, so Kubernetes never evicts it."
    ),
    "ownership-record-changed": (
        "Another client changed the record of the Node's labels and taints during its registration."
    ),
    "ownership-record-corrupt": (
        "The Node's entry in the record of labels and taints cannot be parsed."
    ),
    "packages-conflict": (
        "The host has a package that conflicts with the deployment, such as another container"
        " runtime."
    ),
    "packages-copy-failed": "The master cannot copy a file to the host as salt-ssh does.",
    "packages-missing-directory": (
        "The kubelet package is installed, but one of its directories is missing."
    ),
    "packages-no-scp": "The host has no `scp`, which salt-ssh needs.",
    "packages-possible-conflict": (
        "The host has a package that conflicts with the deployment in some versions."
    ),
    "pillar-incomplete": (
        "The master's pillar compiled with errors, so the deployment cannot be rendered."
    ),
    "pillar-invalid": "A pillar cannot be compiled. The problems name the file.",
    "plan-applied": "A run with this digest has succeeded, so it approves nothing more.",
    "plan-changed": "The cluster or the declaration has changed since the plan was made.",
    "plan-rejected": "The plan is refused, so nothing was started. The problems list every reason.",
    "planes-no-address": (
        "The host lacks an address in one of the planes, or its declared address is outside the"
        " control plane network."
    ),
    "planes-several-addresses": (
        "The host has several addresses in the control plane network, so MetalK8s may not choose"
        " the declared one."
    ),
    "pod-cidr-missing": "The Node has not been assigned a subnet of the Pod network (`podCIDR`).",
    "pod-network-taint": (
        "MetalK8s has tainted the Node for a broken Pod network, which evicts its Pods."
    ),
    "pod-network-unavailable": (
        "MetalK8s's network monitor does not confirm that the node reaches the Pods of the other"
        " nodes."
    ),
    "pod-network-unconfirmed": (
        "The node was not added because the Pod network of the nodes before it is not confirmed,"
        " or too few of them work."
    ),
    "pod-network-unreported": (
        "node-problem-detector has not reported on the Node's Pod network yet."
    ),
    "pod-network-unverified": (
        "The node's verification ended without a report on its Pod network from"
        " node-problem-detector."
    ),
    "pod-pair-untested": (
        "The Pod test could not be completed with one of two peers, for example because that peer"
        " is full."
    ),
    "pod-peer-unreachable": (
        "The node does not reach a peer's Pods, but nor does a sample of up to four other nodes."
    ),
    "pod-route-missing": "The node has no route to the Pods of these nodes.",
    "pod-routes-unchecked": (
        "Routes were not checked: the network is neither Calico's BGP mesh nor flannel's"
        " `host-gw`, or the minion cannot run `ip -json route`."
    ),
    "pods": ("A Pod has no controller, or has data in an emptyDir or a writable `hostPath`."),
    "ports-host-port": "A Pod on the node uses a host port that the node's new roles need.",
    "preflight-failed": "A host does not meet the requirements.",
    "preparation-not-recorded": "The master could not write its record of the host's preparation.",
    "preparation-outdated": (
        "The host's preparation is outdated and cannot be repeated, so MetalK8s's own checks of"
        " the host will not run."
    ),
    "preparation-unsupported": (
        "The host cannot be prepared because `adjust_deployment` is false, or the saltenv's states"
        " are not recognized."
    ),
    "prepared-host-trusted": (
        "The master accepts the minion of a prepared host, because a job was interrupted or 0.7.0"
        " or earlier has prepared it."
    ),
    "prepared-master-registered": (
        "`register` refuses a prepared master, which would get an API server's secrets before it is"
        " deployed."
    ),
    "privilege-sudo-restricted": (
        "sudo does not allow the commands with which the deployment installs Python."
    ),
    "probe-failed": "The node failed the Pod test, or the test was inconclusive with `probe=True`.",
    "probe-inconclusive": "The Pod test could not tell whether the node works.",
    "probe-no-client-node": "The Pod test needs a second node that is Ready and schedulable.",
    "probe-skipped": "The node is cordoned, or did not pass the Pod test before its reboot.",
    "proxy-restart-unrecovered": (
        "The node or its system Pods did not recover after its API proxy was restarted."
    ),
    "python-incompatible": (
        "The host's Python cannot load the compiled modules that salt-ssh sends."
    ),
    "queue-full": "The ConfigMap of the request queue has no room for another request.",
    "queue-not-updated": "The outcome of the run could not be written to the request queue.",
    "quorum": (
        "The removal is refused because it would put etcd's quorum at risk, or etcd has an alarm."
    ),
    "quorum-at-risk": "The change would put etcd's quorum at risk.",
    "reboot-called-off": "The Node was deleted, or its cordon has changed, before its reboot.",
    "reboot-failed": "The host still has its old boot ID two minutes after it was told to reboot.",
    "reboot-unfinished": "A reboot has begun to change the node, and has not verified it.",
    "reboot-unsafe": "etcd or the Kubernetes API would not work while the node reboots.",
    "recovery-unverified": (
        "The node was unhealthy, and the run could not check whether it has recovered."
    ),
    "registry-archives-not-released": (
        "The node's registry agent did not release its archives within `drain_timeout_s`."
    ),
    "registry-copy-lost": (
        "The node serves a copy of the registry, which is lost when it is removed or replaced."
    ),
    "removal-called-off": (
        "The Node was uncordoned before anything was destroyed, so the removal has ended."
    ),
    "removal-undone": (
        "The run cancels the node's unfinished removal or replacement, and keeps it in the cluster."
    ),
    "removal-unfinished": "A removal or replacement of the node was started and has not finished.",
    "removed-host-returned": (
        "A host that was removed with `force=True` is running again. `health` fails. `expand`"
        " refuses its name, unless that is free and still declared at the host's address, in which"
        " case the host joins again."
    ),
    "removed-host-seen": (
        "A host that was removed with `force=True` has contacted the Salt master since, but its"
        " address is silent or belongs to another node. The warning ends when its key is deleted."
    ),
    "renderer-unavailable": "Salt's state renderer could not be started on the master.",
    "replacement-not-ready": "The new node is not in service, so the replacement has stopped.",
    "report-not-found": "The master has no report of this run, or none at all.",
    "report-not-written": (
        "The report could not be saved, so the command's output is its only copy."
    ),
    "report-unreadable": "The stored report cannot be read.",
    "repositories-dnf-failed": "dnf cannot resolve MetalK8s's packages on the host.",
    "repositories-none-enabled": "The host has no enabled OS repository.",
    "repositories-signature-required": (
        "`repo_gpgcheck` is on for all repositories, but MetalK8s's metadata is not signed."
    ),
    "repositories-unavailable": "The host cannot read some of its OS repositories.",
    "request-queued": "A request to add the node is in the queue.",
    "request-rejected": "The request does not name exactly one declared node.",
    "role-files-not-removed": (
        "The node's minion did not remove the files of a role that the run takes back."
    ),
    "roles-need-redeploy": (
        "The declaration adds roles to a deployed node, which needs `redeploy=True`."
    ),
    "roles-need-replacement": (
        "The declaration takes a role away from a deployed node, which needs `replace_node`."
    ),
    "roles-not-kept": (
        "The replacement will lack these roles of the old node, unless you declare them."
    ),
    "roles-unfinished": "A run began to add roles to the node and did not finish.",
    "root-required": "The SSH user is not allowed to read the node's files. Declare `ssh:sudo`.",
    "run-active": "Another run on this master holds the lock.",
    "run-dead": (
        "The run that was being followed has stopped renewing its lock. It was killed, or its host"
        " is down."
    ),
    "run-interrupted": "The run ended without a result, as happens when it is killed.",
    "run-stopped": "The run was stopped on request before it had finished.",
    "salt-error": "Salt raised an exception. The master's log has the details.",
    "salt-leftovers-not-cleared": (
        "Files of an earlier minion or of salt-ssh could not be cleared from the host."
    ),
    "salt-master-unreachable": "The Salt master did not accept a job for its minions.",
    "script-failed": "A script that was run over SSH gave no valid result.",
    "selinux-enforcing": "SELinux is enforcing, and the deployment installs no policy.",
    "selinux-enforcing-at-boot": "SELinux is permissive now, but will be enforcing after a reboot.",
    "service-not-ready": "The Service `salt-master` or `repositories` has no ready endpoint.",
    "services-disabled": "The kubelet or the minion would not start after a reboot.",
    "services-masked": "A service that the deployment starts is masked on the host.",
    "shutdown-inhibited": "A program on the host blocks its shutdown.",
    "sls-failed": ("The state in `sls` has failed, or has ended without a result or a reboot."),
    "sls-not-found": "The master's file server does not have the state in `sls`.",
    "sls-render-failed": "An orchestration's SLS does not render.",
    "snapshot": "The removal is refused because the etcd snapshot cannot be stored.",
    "snapshot-copy-mismatch": "The copy in `etcd_snapshot:copy_to` differs from the snapshot.",
    "snapshot-copy-not-mounted": (
        "`etcd_snapshot:copy_to` is on the root file system, so its mount is missing."
    ),
    "snapshot-copy-same-filesystem": (
        "`etcd_snapshot:copy_to` is on the same file system as the snapshots."
    ),
    "snapshot-directory-inaccessible": "A directory for etcd snapshots cannot be read or written.",
    "snapshot-directory-insecure": (
        "A directory for etcd snapshots belongs to another user, or other users can write to it."
    ),
    "snapshot-failed": (
        "No valid etcd snapshot could be downloaded and stored, so the membership was not changed."
    ),
    "snapshot-interrupted": "The download of the etcd snapshot ended early.",
    "snapshot-invalid": "The etcd snapshot is truncated, modified or malformed.",
    "snapshot-no-healthy-member": "No voting etcd member is healthy enough to provide a snapshot.",
    "snapshot-no-space": "A directory for etcd snapshots has too little free space.",
    "snapshot-size-unknown": (
        "No etcd member reports its database's size, so the free space for a snapshot cannot be"
        " checked."
    ),
    "snapshot-timeout": "The etcd snapshot took longer than `etcd_snapshot:timeout_s`.",
    "ssh-cancelled": "The host was skipped because the SSH work on all hosts was cancelled.",
    "ssh-invalid-output": "The host's output over SSH could not be processed.",
    "ssh-settings-undeclared": (
        "The declaration omits SSH settings that the Node's annotations have, so `expand` logs in"
        " without them."
    ),
    "ssh-unreachable": "The host cannot be used over SSH. The error's `cause` says why.",
    "stale-etcd-not-cleared": (
        "The etcd Pod of an earlier deployment could not be cleared from the host, so no member"
        " was added."
    ),
    "stale-node-name-taken": "The node's name already belongs to another machine.",
    "stale-node-renamed": "The host is already in the cluster under another name.",
    "stale-node-terminating": "A Node of this name is still being deleted.",
    "stale-pod-network": (
        "The Pod network of an earlier cluster could not be removed from the host. Reboot it."
    ),
    "state-failed-on-other-nodes": (
        "A state of the node's deployment failed on other nodes, without failing the deployment."
    ),
    "stop-timeout": "The run did not stop within `wait_s`. It still stops after its current steps.",
    "stopped": "The run was stopped between two steps.",
    "stopped-before-start": "The run was stopped while it waited for the lock.",
    "swap-at-boot": "Swap is off, but will be on after a reboot.",
    "swap-on": "Swap is on.",
    "sysctls-file-rejected": (
        "A sysctl file is malformed or sets a key twice, which makes MetalK8s's deployment fail."
    ),
    "sysctls-overridden": "A file on the host overrides a sysctl that the deployment sets.",
    "sysctls-too-low": "A kernel limit is below the recommended value.",
    "temporary-file-unwritable": (
        "The master cannot write a temporary file, usually because `/tmp` is full."
    ),
    "timeout": "A wait timed out. The message says what it was waiting for.",
    "too-many-conflicts": (
        "Another client keeps changing the Node, or the ConfigMap that records its labels and"
        " taints."
    ),
    "undeclared-member-missing": (
        "An undeclared Node with the etcd role has no member, and no run would add it back."
    ),
    "unknown-node": (
        "The removal is refused because no declaration, Node, etcd member or minion key has this"
        " name."
    ),
    "unreachable": "A host, etcd or the API server did not respond, or rejected the credentials.",
    "upgrade-incomplete": (
        "The control-plane nodes or the Salt master differ in version. Finish the upgrade or"
        " downgrade first."
    ),
    "virtual-ips-move": (
        "The node leaves a VirtualIPPool, so addresses may move and their connections are cut."
    ),
    "volume-not-mounted": "A local volume is not on the same file system as before the reboot.",
    "volumes-need-preparing": (
        "The node's Volumes have no storage on its new host until you prepare them again."
    ),
    "volumes-orphaned": (
        "Volumes will still refer to the removed node, and the storage operator cannot delete them."
    ),
    "voter-restart-unsafe": "The deployment may restart an etcd voter that the quorum needs.",
    "workload-not-recovered": "A workload has fewer Ready Pods than before a drain.",
    "workload-will-not-return": "A workload would get no running Pod after its eviction.",
    "wrong-kubelet-version": "The node runs another kubelet version than its saltenv's.",
}
