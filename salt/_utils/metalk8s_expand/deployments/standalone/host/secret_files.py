"""Read the control plane's secret files on this host, and detect the loss of one."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path

from metalk8s_expand.platform.errors import DeployError
from metalk8s_expand.platform.messages import to_notice

# When a new cluster is bootstrapped, this file is written only after all secrets exist.
API_SERVER_MANIFEST = "/etc/kubernetes/manifests/kube-apiserver.yaml"


def read_existing(directory: str, files: Mapping[str, str]) -> dict[str, str]:
    """Return the text of several files below ``directory``, skipping missing and empty ones.

    ``files`` maps each key of the result to a relative path: ``{"sa_key": "pki/sa.key"}`` gives
    ``{"sa_key": CONTENT}``. The contents are distributed to nodes through the pillar, so an empty
    file would make a node overwrite its intact copy.
    """
    contents = {}
    for key, name in files.items():
        path = Path(directory) / name
        if not path.is_file():
            continue
        text = path.read_text(encoding="utf-8")
        if text.strip():
            contents[key] = text
    return contents


def ensure_none_lost(dependents: Mapping[str, str], manifest: str = API_SERVER_MANIFEST) -> None:
    """Raise DeployError if a secret of an existing cluster is missing or empty.

    ``dependents`` maps the path of each secret to a file that was derived from it. If that file or
    the API server's manifest exists, the secret is in use and a new one would break the cluster.
    """
    problems = []
    for secret, dependent in dependents.items():
        path = Path(secret)
        evidence = [file for file in (dependent, manifest) if Path(file).exists()]
        if not evidence or (path.is_file() and path.stat().st_size):
            continue
        state = "empty" if path.exists() else "missing"
        problems.append(to_notice(f"{secret} is {state}, but {evidence[0]} exists"))
    if problems:
        raise DeployError(
            "secrets of the cluster are lost; new ones would break it, so none were generated",
            code="cluster-secret-lost",
            problems=problems,
            hint=(
                "restore each file from its backup, with mode 0600 (docs/etcd.md lists"
                " them); every control-plane node has the same /etc/kubernetes/pki/sa.key and"
                " /etc/kubernetes/encryption.conf"
            ),
        )
