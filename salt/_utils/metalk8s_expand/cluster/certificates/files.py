"""The locations of kubeconfigs, and of the certificates that only MetalK8s nodes have.

Each table maps a certificate's purpose to its path relative to ``/etc``. As in
``signing_policies.PATHS``, certificate paths have no file extension.
"""

from __future__ import annotations

from collections.abc import Mapping

KUBELET_KUBECONFIG = "kubelet.conf"
# MetalK8s embeds a client certificate, its key and the CA in each of these, and renews them.
METALK8S_KUBECONFIGS: Mapping[str, str] = {
    KUBELET_KUBECONFIG: "kubernetes/kubelet.conf",
    "admin.conf": "kubernetes/admin.conf",
    "super-admin.conf": "kubernetes/super-admin.conf",
    "controller-manager.conf": "kubernetes/controller-manager.conf",
    "scheduler.conf": "kubernetes/scheduler.conf",
    "master-kubeconfig.conf": "salt/master-kubeconfig.conf",
}
KUBECONFIGS: Mapping[str, str] = {
    **METALK8S_KUBECONFIGS,
    "metalk8s-expand.kubeconfig": "salt/metalk8s-expand.kubeconfig",
}
METALK8S_CERTIFICATES: Mapping[str, str] = {
    "salt-master-etcd-client": "kubernetes/pki/etcd/salt-master-etcd-client",
    "backup-server": "metalk8s/pki/backup-server/server",
    "dex": "metalk8s/pki/dex/server",
    "control-plane-ingress": "metalk8s/pki/nginx-ingress/control-plane-server",
    "workload-plane-ingress": "metalk8s/pki/nginx-ingress/workload-plane-server",
}
METALK8S_AUTHORITIES: Mapping[str, str] = {
    "backup-server-ca": "metalk8s/pki/backup-server/ca",
    "dex-ca": "metalk8s/pki/dex/ca",
    "ingress-ca": "metalk8s/pki/nginx-ingress/ca",
}


def get_authority_purpose(kubeconfig: str) -> str:
    """Return the name under which a kubeconfig's CA certificate is reported: ``admin.conf:ca``."""
    return f"{kubeconfig}:ca"
