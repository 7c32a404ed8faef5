# An example declaration that shows every key, with its default if it has one. On MetalK8s, you only need each node's
# name, profile and address.
#
# Assign it only to the master's runner, in the pillar's top.sls:
#
#   base:
#     '<master id>_master':
#       - metalk8s_expand
#
# Do not declare the bootstrap node, which already exists. `salt-run metalk8s_expand.plan` shows what this would do.
metalk8s_expand:

  # Values for nodes that do not set their own.
  defaults:
    # The MetalK8s version (label metalk8s.scality.com/version, saltenv metalk8s-<version>). Always quote it.
    # Default: the cluster's own version.
    version: '134.0.0'
    # A profile for nodes that have neither a profile nor roles. No default.
    profile: worker
    ssh:
      port: 22
      user: root
      # A private key inside key_directory. Default: <key_directory>/salt-bootstrap
      key_path: /etc/metalk8s/pki/salt-bootstrap
      # Whether commands need sudo: true, false, yes, no.
      sudo: false

  # The directory of the SSH keys. A key path outside it is rejected.
  key_directory: /etc/metalk8s/pki

  # Built in: control-plane, infra, worker, worker-infra, control-plane-infra, control-plane-worker,
  # control-plane-worker-infra. Define custom profiles here:
  profiles:
    monitoring:
      # Any of master, etcd, infra, node.
      roles: [infra]
      # A role's name (its NoSchedule taint), or a taint spelled out. A Pod must tolerate every taint of its node.
      taints:
        - infra
        - key: example.com/monitoring
          effect: NoSchedule
          value: 'only'
      labels:
        example.com/monitoring: 'true'

  nodes:
    # Two more control-plane nodes with etcd: with the bootstrap node, that makes three members.
    cp-1:
      profile: control-plane
      # The control-plane IP of the host, required.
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
    # A simple worker, with everything spelled out.
    worker-1:
      # Instead of a profile.
      roles: [node]
      taints: []
      address: 10.200.0.14
      version: '134.0.0'
      labels: {}
      ssh:
        # Default: the address.
        host: 10.200.0.14
        port: 22
        user: root
        key_path: /etc/metalk8s/pki/salt-bootstrap
        sudo: 'false'
        # The line in the host's /etc/ssh/ssh_host_ed25519_key.pub. No other key is accepted. No default.
        host_key: ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIPJ0dRLQyBC2Jp2OJ6gSZOOwRZqdW9UzoTzjfjJUk0hH
      preflight:
        # Checks to skip on this node, in addition to those skipped on all nodes.
        skip: []

  # How many hosts are prepared, or workers deployed, at a time.
  max_parallel: 10
  # Timeout in seconds for deploying one node.
  deploy_timeout: 1800
  # false runs MetalK8s's deploy_node unchanged: it then kills the controller managers after each node, restarts
  # CoreDNS after each infra node, and adds each etcd member as a voter.
  adjust_deployment: true
  # Whether one node joins first, and has to reach the existing Pods, if the new nodes outnumber the existing ones.
  canary: true
  # Timeout in seconds for one SSH connection.
  ssh_timeout: 10
  # How many hosts are contacted over SSH at a time.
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
    # While enabled, no member is changed without a snapshot: true, false, yes, no.
    enabled: true
    # On the master, outside etcd's data directory. If the master runs in a container, use a volume.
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

  # The image for the Pods that probe=True starts. It needs a shell, wget, and busybox's httpd, nginx or socat.
  # The default is already on the nodes: MetalK8s's nginx, or the busybox of the standalone deployment.
  # probe_image: registry.example.com/busybox:1.37
