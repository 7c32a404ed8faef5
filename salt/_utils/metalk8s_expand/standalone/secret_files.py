"""The secret files of the control plane on this host, and how such a file is replaced."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path

from metalk8s_expand.errors import DeployError

# Its manifest is written when all secrets of a new cluster are there.
API_SERVER = "/etc/kubernetes/manifests/kube-apiserver.yaml"


def read_existing(directory: str, files: Mapping[str, str]) -> dict[str, str]:
    """Return the texts of the files that exist below the directory, by the keys of ``files``.

    An empty file is a lost one. A node that got its text would replace its good copy with nothing.
    """
    texts = {}
    for key, name in files.items():
        path = Path(directory) / name
        if path.is_file() and (text := path.read_text(encoding="utf-8")).strip():
            texts[key] = text
    return texts


def ensure_none_lost(made_of: Mapping[str, str], cluster: str = API_SERVER) -> None:
    """Raise DeployError if a secret of an existing cluster is missing or empty.

    ``made_of`` names by the path of each secret a file that was made of it. If that file or
    ``cluster`` exists, the cluster uses the secret, and a new one would break it.
    """
    lost = []
    for secret, made in made_of.items():
        path = Path(secret)
        used = next((file for file in (made, cluster) if Path(file).exists()), None)
        if used and not (path.is_file() and path.stat().st_size):
            lost.append(f"{secret} is {'empty' if path.exists() else 'missing'}, but {used} exists")
    if lost:
        raise DeployError(
            "secrets of the cluster are lost, and new ones would break it, so none was made",
            problems=lost,
            hint=(
                "put each file back from its backup, with mode 0600 (docs/etcd.md lists"
                " them); every control-plane node has the same /etc/kubernetes/pki/sa.key and"
                " /etc/kubernetes/encryption.conf"
            ),
        )
