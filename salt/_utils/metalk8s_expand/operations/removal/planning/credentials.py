"""Describe the credentials that stay on the host of a node removed with ``force=True``."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence

from metalk8s_expand.cluster.certificates import signing_policies
from metalk8s_expand.cluster.nodes import roles
from metalk8s_expand.deployments.interface.departure import HostFiles
from metalk8s_expand.platform.console.formatting import format_names
from metalk8s_expand.platform.messages import Hint, Notice, Text, build_command, to_notice

# What someone who obtains a certificate can do with it, by certificate name. Only privileges that
# go beyond identifying as this node are listed.
CERTIFICATE_PRIVILEGES: Mapping[str, str] = {
    "kubelet-client": "register the Node again and read the data for this node",
    "etcd-server": "read and write all of etcd",
    "etcd-peer": "read and write all of etcd",
    "etcd-healthcheck-client": "read and write all of etcd",
    "apiserver-etcd-client": "read and write all of etcd",
    "apiserver-kubelet-client": "run commands in every Pod",
    "controller-manager": "act as the controller manager",
    "scheduler": "act as the scheduler",
}


def list_credentials(node_roles: Sequence[str], files: HostFiles) -> Iterator[str]:
    """Yield a description of every credential that a node with these roles has received."""
    yield _describe_certificates(node_roles)
    if roles.MASTER in node_roles:
        yield (
            f"{signing_policies.PKI}/sa.key: its holder can create tokens of every service"
            " account; if the disk is not under your control, give all API servers a new key"
        )
        yield (
            "/etc/kubernetes/encryption.conf: its holder can read the Secrets in copies of etcd;"
            " if the disk is not under your control, add a new key to this file and rewrite all"
            " Secrets"
        )
        yield from files.master_secrets
    yield (
        "the minion's key: the master has deleted it, and accepts a key only after comparing it"
        " with the key on the host"
    )


def _describe_certificates(node_roles: Sequence[str]) -> str:
    names = list(signing_policies.get_certificate_templates(node_roles))
    privileges = dict.fromkeys(
        CERTIFICATE_PRIVILEGES[name] for name in names if name in CERTIFICATE_PRIVILEGES
    )
    return f"the certificates {', '.join(names)}: their holder can {'; '.join(privileges)}"


def build_credential_notes(
    names: Sequence[str], node_roles: Sequence[str], files: HostFiles, is_name_reused: bool = False
) -> list[Notice]:
    """Return the report's notes about the credentials on hosts that could not be reset."""
    name = names[0] if len(names) == 1 else f"each of {format_names(names)}"
    host = f"the host of {name}" if len(names) == 1 else "one of these hosts"
    etcd_note = " etcd rejects its member, but" if roles.ETCD in node_roles else ""
    # By then, the name may belong to a replacement, so only ``health`` can give a safe command.
    restart_note = Hint(
        f"if {host} starts again,{etcd_note} its kubelet may register the Node again;"
        f" in that case, find out how to wipe the host: ",
        build_command("health"),
    )
    disk = f"the disk of {name}"
    if is_name_reused:
        disk = f"the disk of the old host of {name}"
        restart_note = Hint(
            f"keep the old host of {name} off the network until it is wiped: its kubelet would act"
            " as the new node"
        )
    disk_note = (
        f"wipe or destroy {disk}: it still holds credentials, and Kubernetes and etcd"
        " cannot revoke certificates, which stay valid until they expire. If another person may"
        " have read the disk, replace the CAs"
    )
    contents = [
        f"the disk holds {credential}" for credential in list_credentials(node_roles, files)
    ]
    notes: list[Text] = [disk_note, *contents, restart_note]
    return [to_notice(note) for note in notes]
