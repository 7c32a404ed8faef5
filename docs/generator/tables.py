"""Render the reference's profiles, master options, supported versions and ports."""

from __future__ import annotations

from metalk8s_lab.shipped import SHIPPED

from docs.generator.markdown import format_table
from metalk8s_expand.cluster.etcd.members import CLIENT_PORT, PEER_PORT
from metalk8s_expand.cluster.nodes import roles
from metalk8s_expand.platform.kubernetes.client import DEFAULT_PATH, SALT_OPTION
from metalk8s_expand.platform.kubernetes.objects import API_PORT, KUBELET_PORT
from metalk8s_expand.platform.remote.host_facts import BGP_PORT
from metalk8s_expand.platform.salt.cache import DEFAULT_MAX_STORED_REPORTS

MASTER_OPTIONS = f"""\
## Master options

Set these in a file in `/etc/salt/master.d`, not in the declaration. All are optional, and the
paths and the context below are examples.

```yaml
metalk8s_expand:
  # Default: {SALT_OPTION}, which MetalK8s sets, or else {DEFAULT_PATH}.
  kubeconfig: /etc/salt/metalk8s-expand.kubeconfig
  # Default: kubernetes.context with {SALT_OPTION}, or else the current context.
  context: metalk8s-expand
  # How many reports of runs the master keeps. Default: {DEFAULT_MAX_STORED_REPORTS}.
  keep_reports: {DEFAULT_MAX_STORED_REPORTS}
# The SSH host keys of nodes that declare none. Default: known_hosts in the declared key_directory.
known_hosts_file: /etc/salt/known_hosts
# OpenSSH options for all nodes, such as a jump host. Quote a value that has spaces.
ssh_options: [Compression=yes]
```

To use a kubeconfig with fewer permissions, follow [its guide](restrict-kubeconfig.md).
"""
PORTS = (
    ("bootstrap", "every node", "22, or `ssh:port`", "SSH"),
    ("every node", "bootstrap", "4505, 4506", "Salt"),
    ("clients of salt-api", "bootstrap", "4507", "salt-api"),
    ("every node", "bootstrap", "8080", "packages and images"),
    ("every node", "masters", f"{API_PORT}", "Kubernetes API"),
    ("masters, including bootstrap", "every node", f"{KUBELET_PORT}", "kubelet"),
    ("masters and etcd nodes", "etcd nodes", f"{CLIENT_PORT}", "etcd clients"),
    ("etcd nodes", "etcd nodes", f"{PEER_PORT}", "etcd peers"),
    ("every node", "every node", f"{BGP_PORT}", "Calico, on the workload plane"),
)


def render_profiles() -> str:
    rows = []
    for name, profile in roles.PROFILES.items():
        taints = [taint.key.removeprefix(roles.LABEL_PREFIX) for taint in profile.taints]
        runs = {
            "control plane": roles.MASTER in profile.roles,
            "infra services": roles.INFRA in profile.roles,
            "workloads": not taints,
        }
        lists = (profile.roles, taints, [kind for kind, is_run in runs.items() if is_run])
        rows.append((f"`{name}`", *map(", ".join, lists)))
    introduction = (
        "Roles determine what runs on a node, and taints keep off the Pods that do not tolerate"
        " them. A Pod must tolerate every taint, so a combined profile has only the taint of its"
        " most permissive role. For other combinations, [define your own profile](declare.md)."
    )
    table = format_table(("Profile", "Roles", "Taints", "Runs"), rows)
    return f"## Profiles\n\n{introduction}\n\n{table}"


def render_master_options() -> str:
    return MASTER_OPTIONS


def render_versions() -> str:
    head = (
        "MetalK8s", "Salt", "Python", "Kubernetes client", "Kubernetes", "etcd", "containerd",
        "Calico",
    )  # fmt: skip
    rows = [
        (
            row.first if row.first == row.last else f"{row.first} to {row.last}",
            *(row.salt, row.python, row.client or "a Git commit"),
            *(row.kubernetes, row.etcd, row.containerd, row.calico),
        )
        for row in SHIPPED
    ]
    introduction = (
        "These releases of MetalK8s are supported, and so is every later patch release of their"
        " series. Python and the client are those of the Salt master. A newer series is accepted"
        " and shown as unknown, but is not supported. The [requirements](requirements.md#metalk8s)"
        " say what has been tested."
    )
    return f"## Supported versions\n\n{introduction}\n\n{format_table(head, rows)}"


def render_ports() -> str:
    introduction = (
        "These are MetalK8s's defaults, on the control plane network unless noted. On the workload"
        " plane, also allow Pod traffic, and IP-in-IP between subnets. Ingress and monitoring need"
        " more ports."
    )
    table = format_table(("From", "To", "TCP port", "Purpose"), PORTS)
    return f"## Ports\n\n{introduction}\n\n{table}"
