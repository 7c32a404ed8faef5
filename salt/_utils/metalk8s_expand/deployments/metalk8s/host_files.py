"""The files of MetalK8s that matter when a removal identifies or abandons a host."""

from metalk8s_expand.deployments.departure import HostFiles

HOST_FILES = HostFiles(
    early_paths=("/etc/yum", "/etc/salt/", "/var/cache/salt/", "/run/salt/"),
    master_secrets=(
        "/var/lib/metalk8s/backups, if MetalK8s has copied a backup there: it contains the keys"
        " of all CAs, a snapshot of etcd and the SSH key for every host; if the disk is not"
        " under your control, replace the CAs and the SSH key",
    ),
)
