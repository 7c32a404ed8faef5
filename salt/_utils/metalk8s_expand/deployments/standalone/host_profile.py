"""What the standalone deployment needs from a host and does to it."""

from __future__ import annotations

from metalk8s_expand.deployments.interface.host_profile import DiskUsage, HostProfile, NetworkPlugin

PROFILE = HostProfile(
    systems={"debian": 12, "ubuntu": 22, "rhel": 8, "rocky": 8, "almalinux": 8, "centos": 8},
    architecture=None,
    footprint={
        "/etc": DiskUsage(10, 200),
        # Salt and the CNI plugins.
        "/opt": DiskUsage(250, 12_000),
        # containerd, the kubelet and the clients.
        "/usr/local": DiskUsage(350, 200),
        # Archives are unpacked here before they are moved, and images are kept until their import.
        "/var/cache": DiskUsage(300, 12_000),
        "/var/log": DiskUsage(100, 200),
        # salt-ssh unpacks itself here.
        "/var/tmp": DiskUsage(50, 3_000),
    },
    installs_packages=False,
    endpoint_services={},
    minion_config="/etc/salt/minion",
    sysctl_file="/etc/sysctl.d/90-metalk8s.conf",
    forbidden_sysctl_files=(),
    ipv6_sysctls={
        "net.ipv6.conf.all.forwarding": "1",
        "net.bridge.bridge-nf-call-ip6tables": "1",
    },
    disables_swap=False,
    has_selinux_policy=False,
    creates_kubelet_directories=True,
    removes_old_interfaces=True,
    # Flannel attaches all Pods to one bridge, and routes directly to each node (host-gw).
    network_plugin=NetworkPlugin(tunnel_header_bytes=None, accepts_forwarding=False),
    workload_address_grain=None,
    dns_upstream_hint=(
        "set metalk8s:cluster:dns_upstream in the pillar, and apply metalk8s.roles.bootstrap on the"
        " bootstrap node"
    ),
    sets_resolv_conf=True,
)
