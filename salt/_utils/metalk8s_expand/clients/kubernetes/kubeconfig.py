"""Find the kubeconfig that the Salt master is configured to use."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from metalk8s_expand.clients.kubernetes.client import Kube
from metalk8s_expand.clients.salt.master import read_extension_options

# The file of kubeadm and of a bootstrap node. MetalK8s does not mount it into its Salt master.
DEFAULT_PATH = "/etc/kubernetes/admin.conf"
OUR_OPTION = "metalk8s_expand:kubeconfig"
SALT_OPTION = "kubernetes.kubeconfig"


@dataclass(frozen=True)
class Kubeconfig:
    """A kubeconfig, its context (the current context if None), and the option that names it."""

    path: str
    context: str | None
    source: str

    def as_dict(self) -> dict[str, Any]:
        return {"path": self.path, "context": self.context, "source": self.source}

    def connect(self) -> Kube:
        """Return a client of the API. Raises UnreachableError if the file is not usable."""
        return Kube.from_kubeconfig(self.path, context=self.context)


def find_kubeconfig(opts: Mapping[str, Any]) -> Kubeconfig:
    """Return the kubeconfig of the master's configuration.

    The option of this project precedes ``kubernetes.kubeconfig``, which Salt's own Kubernetes
    modules read and which MetalK8s sets: https://docs.saltproject.io/en/latest/ref/modules/all/salt.modules.kubernetesmod.html
    """
    ours = read_extension_options(opts)
    if ours.get("kubeconfig"):
        return Kubeconfig(str(ours["kubeconfig"]), _text(ours.get("context")), OUR_OPTION)
    if opts.get(SALT_OPTION):
        return Kubeconfig(
            str(opts[SALT_OPTION]), _text(opts.get("kubernetes.context")), SALT_OPTION
        )
    return Kubeconfig(DEFAULT_PATH, None, "the default")


def _text(value: Any) -> str | None:
    return str(value) if value else None
