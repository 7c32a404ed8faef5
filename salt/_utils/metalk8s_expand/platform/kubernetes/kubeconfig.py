"""Find the kubeconfig that the Salt master is configured to use."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, TypedDict

from metalk8s_expand.platform.kubernetes.client import Kube
from metalk8s_expand.platform.salt.master import read_extension_options

# Exists with kubeadm and on a bootstrap node, but is not mounted into MetalK8s's Salt master.
DEFAULT_PATH = "/etc/kubernetes/admin.conf"
EXTENSION_OPTION = "metalk8s_expand:kubeconfig"
SALT_OPTION = "kubernetes.kubeconfig"


class KubeconfigData(TypedDict):
    path: str
    context: str | None
    source: str


@dataclass(frozen=True)
class Kubeconfig:
    """A kubeconfig file and the context to use."""

    path: str
    # None selects the kubeconfig's current context.
    context: str | None
    # The master option that the path comes from.
    source: str
    # The master's configuration, which determines how a broken kubeconfig is repaired.
    opts: Mapping[str, Any] = field(default_factory=dict, compare=False, repr=False)

    def as_dict(self) -> KubeconfigData:
        return {"path": self.path, "context": self.context, "source": self.source}

    def connect(self) -> Kube:
        """Return an API client. Raises UnreachableError if the kubeconfig cannot be loaded."""
        return Kube.from_kubeconfig(self.path, context=self.context, opts=self.opts)


def find_kubeconfig(opts: Mapping[str, Any]) -> Kubeconfig:
    """Return the kubeconfig that the Salt master's configuration selects.

    The first choice is the option ``metalk8s_expand:kubeconfig``, and the last is ``DEFAULT_PATH``.
    In between comes ``kubernetes.kubeconfig``, which MetalK8s sets for Salt's Kubernetes modules:
    https://docs.saltproject.io/en/latest/ref/modules/all/salt.modules.kubernetesmod.html
    """
    options = read_extension_options(opts)
    path, context, source = DEFAULT_PATH, options.get("context"), "the default"
    if options.get("kubeconfig"):
        path, source = str(options["kubeconfig"]), EXTENSION_OPTION
    elif opts.get(SALT_OPTION):
        path, source = str(opts[SALT_OPTION]), SALT_OPTION
        context = context or opts.get("kubernetes.context")
    return Kubeconfig(path, str(context) if context else None, source, opts)
