# An example declaration with every key. Values are the defaults, except in `profiles`, in `nodes`, and where a comment
# says otherwise. On MetalK8s, you only need each node's name, profile, address and SSH host key.
#
# The installer assigns the declaration to the Salt master only. Without it, add this to the pillar's top.sls:
#
#   base:
#     '<master id>_master':
#       - metalk8s_expand
#
# Do not declare the bootstrap node, which already exists. To preview the changes, run `salt-run metalk8s_expand.plan`.
metalk8s_expand:

  # Values for nodes that do not set their own.
  defaults:
    # The MetalK8s version (label metalk8s.scality.com/version, saltenv metalk8s-<version>). Always quote it.
    # Default: the cluster's own version. Omit it on MetalK8s, or every upgrade makes it wrong.
    # version: '134.0.0'
    # The profile of nodes that set neither a profile nor roles. No default.
    profile: worker
    ssh:
      port: 22
      user: root
      # A private key inside key_directory. Default: <key_directory>/salt-bootstrap
      key_path: /etc/metalk8s/pki/salt-bootstrap
      # Whether to run commands with sudo, which must not ask for a password.
      sudo: false

  # The directory that holds the SSH private keys. Key paths outside it are rejected.
  key_directory: /etc/metalk8s/pki

  # Custom profiles. The built-in ones are control-plane, infra, worker, worker-infra, control-plane-infra,
  # control-plane-worker and control-plane-worker-infra.
  profiles:
    monitoring:
      # Any of master, etcd, infra, node and registry. In the standalone deployment, master requires etcd.
      roles: [infra]
      # Each is a role name (for that role's NoSchedule taint) or a full taint. A Pod must tolerate all of them.
      taints:
        - infra
        - key: example.com/monitoring
          effect: NoSchedule
          value: 'only'
      labels:
        example.com/monitoring: 'true'

  nodes:
    # Together with the bootstrap node, these two control-plane nodes give etcd three members.
    cp-1:
      profile: control-plane
      # The host's control plane IP address. Required.
      address: 10.200.0.11
    cp-2:
      profile: control-plane
      address: 10.200.0.12
    # A worker dedicated to infra services.
    infra-1:
      profile: infra
      address: 10.200.0.13
      labels:
        topology.kubernetes.io/zone: rack-2
    # A worker with every per-node key.
    worker-1:
      # Set roles and taints instead of a profile.
      roles: [node]
      taints: []
      address: 10.200.0.14
      # version: '134.0.0'
      labels: {}
      ssh:
        # The IP address or DNS name to connect to. Default: the node's address.
        host: 10.200.0.14
        port: 22
        user: root
        key_path: /etc/metalk8s/pki/salt-bootstrap
        sudo: 'false'
        # The content of the host's /etc/ssh/ssh_host_ed25519_key.pub. If set, no other key is accepted. No default.
        host_key: ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIPJ0dRLQyBC2Jp2OJ6gSZOOwRZqdW9UzoTzjfjJUk0hH
      preflight:
        # Checks to skip on this node, in addition to those skipped on all nodes.
        skip: []

  # The maximum number of hosts to prepare, or new workers to deploy, at a time. A run lowers it to what the master can
  # handle, which is at most 11 nodes with MetalK8s's default of 12 worker_threads.
  max_parallel: 10
  # Timeout in seconds for deploying one node.
  deploy_timeout: 1800
  # How many of those seconds a new etcd member on MetalK8s may take to start and receive the database.
  learner_timeout: 300
  # Set to false to run MetalK8s's deploy_node unchanged. It then kills the controller managers after each node,
  # restarts CoreDNS after each infra node, adds each etcd member as a voter, and uncordons each node early.
  adjust_deployment: true
  # If the new nodes outnumber the existing ones, add one node first to test the Pod network. This applies only where
  # MetalK8s monitors that network.
  canary: true
  # Timeout in seconds for one SSH connection.
  ssh_timeout: 10
  # The maximum number of hosts to contact over SSH at a time.
  ssh_parallel: 32
  # For hosts without a host_key: 'known' requires the key to be in known_hosts; 'accept-new' adds it on first contact.
  host_keys: known

  # Node addresses inside these networks are rejected. Default: the cluster's own networks, which these must match.
  networks:
    pod_cidr: 10.233.0.0/16
    service_cidr: 10.96.0.0/12

  preflight:
    # Names of checks to skip on all nodes.
    skip: []
    # Host requirements. Where they depend on the role, a node must meet the highest value among its roles.
    thresholds:
      # Maximum seconds by which a host's clock may differ from the master's, and from the median of all hosts.
      clock_skew_s: 5
      # Minimum CPUs, by role.
      cpus: {master: 2, etcd: 2, infra: 1, node: 1, registry: 1}
      # Minimum memory in megabytes, by role.
      memory_mb: {master: 1700, etcd: 900, infra: 900, node: 900, registry: 900}
      # Minimum free space in megabytes for images, Pods and etcd data, by role.
      disk_mb: {master: 5000, etcd: 5000, infra: 5000, node: 5000, registry: 5000}
      # Minimum free inodes, on file systems that report them.
      disk_inodes: 50000
      # 99th percentile of fsync latency, in milliseconds, above which preflight warns. etcd recommends 10.
      fsync_warning_ms: 10
      # The same latency above which preflight fails. 100 is etcd's heartbeat interval. Must be at least
      # `fsync_warning_ms`.
      fsync_error_ms: 100
      # Timeout in seconds for each connection of the checks `dns`, `api`, `artifacts`, `salt-master` and `etcd-peers`.
      connect_timeout_s: 3
      # Seconds that a new etcd host listens for the other members in the check `etcd-inbound`.
      etcd_window_s: 10
      # Timeout in seconds for the facts of one host. Must exceed `connect_timeout_s` and `etcd_window_s`.
      probe_timeout_s: 20

  # An etcd snapshot is taken before a run first adds or removes a member.
  etcd_snapshot:
    # If enabled, a run that cannot take the snapshot stops before changing any member.
    enabled: true
    # A directory on the Salt master, outside etcd's data directory. In a container, it must be on a host volume.
    directory: /var/cache/salt/metalk8s-expand/snapshots
    # How many snapshots of this cluster to keep, here and in copy_to.
    keep: 5
    # Timeout in seconds for taking a snapshot.
    timeout_s: 600
    # A directory mounted from another host, to which each snapshot is also copied. No default.
    # copy_to: /mnt/backup/etcd
    # Set to false if copy_to is a plain directory on the root file system. Otherwise it counts as a missing mount.
    copy_to_is_mount: true

  # `health` fails if a certificate expires within error_days, and warns if one expires within warning_days.
  certificates:
    error_days: 7
    warning_days: 30

  # The image for the Pod test. It needs a shell, wget, and busybox's httpd, nginx or socat.
  # The default is already on the nodes: MetalK8s's nginx, or the busybox of the standalone deployment.
  # probe_image: registry.example.com/busybox:1.37
