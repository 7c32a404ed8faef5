"""Build the signing policies for Salt's x509_v2 module: one for each certificate of each node.

A requester must control nothing but its public key. x509_v2 takes any argument or extension that a
policy omits from the requester, so the policies set all of them, and set the forbidden ones to
None. Otherwise x509_v2 would copy the extensions of a CSR, ``copypath`` would write to the CA's
disk, and a requester could add ``O=system:masters`` to a subject that has no organization.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import TypedDict

from metalk8s_expand.cluster.nodes import roles

PKI = "/etc/kubernetes/pki"
# The CAs, as paths relative to PKI and without the file extension.
KUBERNETES = "ca"
ETCD = "etcd/ca"
FRONT_PROXY = "front-proxy-ca"
AUTHORITIES = (KUBERNETES, ETCD, FRONT_PROXY)

# Extended key usages.
CLIENT = "clientAuth"
SERVER = "serverAuth"
BOTH = f"{SERVER}, {CLIENT}"

# Every policy sets these to None, so that a requester can neither add extensions to its certificate
# nor write to the CA's host.
_FORBIDDEN_ARGUMENTS = (
    "authorityInfoAccess",
    "certificatePolicies",
    "copypath",
    "crlDistributionPoints",
    "csr",
    "inhibitAnyPolicy",
    "issuerAltName",
    "nameConstraints",
    "noCheck",
    "not_after",
    "not_before",
    "nsCertType",
    "nsComment",
    "policyConstraints",
    "serial_number",
    "tlsfeature",
)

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


@dataclass(frozen=True)
class CertificateTemplate:
    """The CA, subject and usage of one kind of certificate, such as ``kubelet-client``."""

    # The CA that signs it: one of AUTHORITIES.
    ca: str
    # The distinguished name. ``{name}`` stands for the node's name.
    subject: str
    # The extended key usage.
    usage: str
    # Whether the node's name and address are subject alternative names.
    names: bool = False
    # Whether the names and addresses of the ``kubernetes`` Service are included as well.
    cluster_names: bool = False


@dataclass(frozen=True)
class Subject:
    """The node from which the X.509 subjects and alternative names are derived."""

    name: str
    address: str
    roles: tuple[str, ...]
    # The names and addresses of the ``kubernetes`` Service, for the API server's certificate.
    cluster_names: tuple[str, ...] = ()
    cluster_addresses: tuple[str, ...] = ()


class CertificateContents(TypedDict):
    """What a node compares a certificate with, to decide whether to request a new one."""

    # The CA that signs it: one of AUTHORITIES.
    authority: str
    # The distinguished name.
    subject: str
    # The sorted subject alternative names: ``DNS:…`` and ``IP:…``.
    names: list[str]


_KUBELET_SUBJECT = "O=system:nodes,CN=system:node:{name}"
_COMMON_PURPOSES: Mapping[str, CertificateTemplate] = {
    "kubelet-client": CertificateTemplate(KUBERNETES, _KUBELET_SUBJECT, CLIENT),
    "kubelet-server": CertificateTemplate(KUBERNETES, _KUBELET_SUBJECT, SERVER, names=True),
}
_PURPOSES_BY_ROLE: Mapping[str, Mapping[str, CertificateTemplate]] = {
    roles.ETCD: {
        "etcd-server": CertificateTemplate(ETCD, "CN={name}", BOTH, names=True),
        "etcd-peer": CertificateTemplate(ETCD, "CN={name}", BOTH, names=True),
        "etcd-healthcheck-client": CertificateTemplate(
            ETCD, "CN=kube-etcd-healthcheck-client", CLIENT
        ),
    },
    roles.MASTER: {
        "apiserver": CertificateTemplate(
            KUBERNETES, "CN=kube-apiserver", SERVER, names=True, cluster_names=True
        ),
        "apiserver-kubelet-client": CertificateTemplate(
            KUBERNETES, "CN=kube-apiserver-kubelet-client", CLIENT
        ),
        "apiserver-etcd-client": CertificateTemplate(ETCD, "CN=kube-apiserver-etcd-client", CLIENT),
        "front-proxy-client": CertificateTemplate(FRONT_PROXY, "CN=front-proxy-client", CLIENT),
        "controller-manager": CertificateTemplate(
            KUBERNETES, "CN=system:kube-controller-manager", CLIENT
        ),
        "scheduler": CertificateTemplate(KUBERNETES, "CN=system:kube-scheduler", CLIENT),
    },
    roles.BOOTSTRAP: {
        "admin": CertificateTemplate(KUBERNETES, "O=system:masters,CN=kubernetes-admin", CLIENT),
        # The Salt master's certificate has no group. An RBAC role of this name grants its access.
        "metalk8s-expand": CertificateTemplate(KUBERNETES, "CN=metalk8s-expand", CLIENT),
    },
}

# The path of each certificate and its key, without the extensions .crt and .key. The SLS files in
# salt/roles repeat these paths, and a test checks that they agree.
PATHS: Mapping[str, str] = {
    **{name: f"{PKI}/{name}" for name in _COMMON_PURPOSES},
    **{
        name: f"{PKI}/{name}"
        for name in (*_PURPOSES_BY_ROLE[roles.MASTER], *_PURPOSES_BY_ROLE[roles.BOOTSTRAP])
    },
    **{name: f"{PKI}/{name.replace('-', '/', 1)}" for name in _PURPOSES_BY_ROLE[roles.ETCD]},
}
# The certificate of salt-api has no signing policy, because its host signs it locally.
SALT_API = "salt-api"
SALT_API_PATH = "/etc/salt/pki/api/salt-api"
# The port that serves each server certificate.
PORTS: Mapping[str, int] = {
    "kubelet-server": 10250,
    "apiserver": 6443,
    "etcd-server": 2379,
    "etcd-peer": 2380,
}


def get_certificate_templates(node_roles: Sequence[str]) -> dict[str, CertificateTemplate]:
    """Return the certificates that a node with these roles needs and may request."""
    purposes = dict(_COMMON_PURPOSES)
    for role in node_roles:
        purposes.update(_PURPOSES_BY_ROLE.get(role, {}))
    return purposes


def list_paths(node_roles: Sequence[str]) -> dict[str, str]:
    """Return the path, without ``.crt`` or ``.key``, of each certificate that these roles need."""
    return {purpose: PATHS[purpose] for purpose in get_certificate_templates(node_roles)}


def build_expected_contents(subject: Subject) -> dict[str, CertificateContents]:
    """Return the expected CA, X.509 subject and alternative names of each certificate of a node."""
    return {
        name: {
            "authority": purpose.ca,
            "subject": purpose.subject.format(name=subject.name),
            "names": sorted(_list_alternative_names(subject, purpose) or ()),
        }
        for name, purpose in get_certificate_templates(subject.roles).items()
    }


def format_policy_name(node: str, purpose: str) -> str:
    """The name is unique, because a node name cannot contain a slash."""
    return f"{node}/{purpose}"


def build_policies(
    subject: Subject, days_valid: float = 365, not_before: str | None = None
) -> dict[str, dict[str, object]]:
    """Return the signing policies of one node for the pillar of the CA's minion.

    ``not_before`` is the start of the validity period, in the format of Salt's ``x509`` module. It
    defaults to the time of signing.
    """
    return {
        format_policy_name(subject.name, name): {
            **dict.fromkeys(_FORBIDDEN_ARGUMENTS),
            "minions": subject.name,
            "signing_private_key": f"{PKI}/{purpose.ca}.key",
            "signing_cert": f"{PKI}/{purpose.ca}.crt",
            "subject": purpose.subject.format(name=subject.name),
            "days_valid": days_valid,
            "digest": "sha256",
            "prepend_cn": False,
            "basicConstraints": "critical, CA:FALSE",
            "keyUsage": "critical, digitalSignature, keyEncipherment",
            "extendedKeyUsage": purpose.usage,
            "subjectKeyIdentifier": "hash",
            "authorityKeyIdentifier": "keyid",
            "subjectAltName": _list_alternative_names(subject, purpose),
            "not_before": not_before,
        }
        for name, purpose in get_certificate_templates(subject.roles).items()
    }


def _list_alternative_names(subject: Subject, purpose: CertificateTemplate) -> list[str] | None:
    """Return a certificate's subject alternative names, or None if it must have none."""
    if not purpose.names:
        return None
    names = [subject.name]
    addresses = [subject.address]
    # Each node's proxy to the API servers listens on 127.0.0.1. A kubelet's certificate must not be
    # valid for that address, or clients would trust the kubelet as an API server.
    if purpose.subject != _KUBELET_SUBJECT:
        names.append("localhost")
        addresses.append("127.0.0.1")
    if purpose.cluster_names:
        names += subject.cluster_names
        addresses += subject.cluster_addresses
    return [f"DNS:{name}" for name in names] + [f"IP:{address}" for address in addresses]


# The locations of kubeconfigs, and of the certificates that only MetalK8s nodes have.
#
# Each table maps a certificate's purpose to its path relative to ``/etc``. As in
# ``PATHS``, certificate paths have no file extension.


def get_authority_purpose(kubeconfig: str) -> str:
    """Return the name under which a kubeconfig's CA certificate is reported: ``admin.conf:ca``."""
    return f"{kubeconfig}:ca"
