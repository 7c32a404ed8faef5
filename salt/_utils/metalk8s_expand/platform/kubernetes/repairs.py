"""Suggest the commands that repair the master's access to the Kubernetes API.

They depend on who manages the kubeconfig: MetalK8s, this project's states, or the operator. The API
cannot be asked, so a state is suggested only if the master's file server has it.
"""

from __future__ import annotations

import json
import re
import shlex
from collections.abc import Mapping
from dataclasses import dataclass, field
from functools import cached_property
from typing import Any

from metalk8s_expand.platform.documentation import locate_document
from metalk8s_expand.platform.errors import UnreachableError
from metalk8s_expand.platform.hints import Command, Hint, Text, chain_commands
from metalk8s_expand.platform.salt import saltenv
from metalk8s_expand.platform.salt.file_server import FileServer
from metalk8s_expand.platform.salt.master import get_master_node

METALK8S_KUBECONFIG = "/etc/salt/master-kubeconfig.conf"
METALK8S_KUBECONFIG_SLS = "metalk8s.salt.master.kubeconfig"
METALK8S_REPOSITORY_PORT = 8080
ADMIN_KUBECONFIG = "/etc/kubernetes/admin.conf"
# Without MetalK8s, these kubeconfigs refer to certificates that CERTIFICATES_SLS renews.
STANDALONE_KUBECONFIGS = (
    METALK8S_KUBECONFIG,
    ADMIN_KUBECONFIG,
    "/etc/salt/metalk8s-expand.kubeconfig",
)
CERTIFICATES_SLS = "metalk8s.roles.certificates"
ADDONS_SLS = "metalk8s.roles.addons"
RBAC_MANIFEST = "expand-rbac.yaml.j2"
# The user to which that manifest grants its permissions.
RBAC_USER = "metalk8s-expand"
SELECT_KUBECONFIG = (
    "set metalk8s_expand:kubeconfig or kubernetes.kubeconfig in /etc/salt/master.d to a working"
    " kubeconfig that the Salt master can read"
)


@dataclass(frozen=True)
class Repairs:
    """The hints for one kubeconfig. The file server is read only when a hint is needed."""

    kubeconfig: str = ""
    # The Salt master's configuration. Without it, the hints name no state.
    opts: Mapping[str, Any] = field(default_factory=dict)

    def replace_kubeconfig(self) -> Text:
        return self._rewrite_with_metalk8s() or SELECT_KUBECONFIG

    def renew_client_certificate(self) -> Text:
        """Return the hint for a client certificate that has expired or is from another CA."""
        if hint := self._rewrite_with_metalk8s():
            return hint
        if self.kubeconfig in STANDALONE_KUBECONFIGS and (command := self._renew_standalone()):
            return Hint("renew it on the master: ", command)
        return (
            "on the bootstrap node, sign a new client certificate with the cluster's CA as"
            f" described in {locate_document('docs/restrict-kubeconfig.md')}, and put it in the"
            " kubeconfig"
        )

    def renew_server_certificate(self) -> Hint:
        if command := self._renew_standalone():
            return Hint(
                "renew the bootstrap node's certificates on the master: ",
                command,
                f"; for the other nodes, see {locate_document('docs/standalone.md')}",
            )
        return Hint(
            "renew the API server's certificate on each control-plane node where it has"
            " expired; show the date there: ",
            Command("openssl x509 -noout -enddate -in /etc/kubernetes/pki/apiserver.crt"),
        )

    def grant_permissions(self, user: str = RBAC_USER) -> Text:
        manifest = locate_document(RBAC_MANIFEST)
        if user != RBAC_USER:
            return (
                f"bind the user {user} to the roles in {manifest}, which names only the user"
                f" {RBAC_USER}, or {SELECT_KUBECONFIG}"
            )
        if environment := self._find_saltenv(ADDONS_SLS):
            command = self._format_salt("state.apply", ADDONS_SLS, f"saltenv={environment}")
            return Hint("grant the permissions that this release needs, on the master: ", command)
        command = Command(
            shlex.join(["kubectl", "--kubeconfig", ADMIN_KUBECONFIG, "apply", "-f", manifest])
        )
        return Hint(
            "grant the permissions that this release needs, on the bootstrap node: ", command
        )

    def start_local_proxy(self) -> Hint:
        if self._find_saltenv(CERTIFICATES_SLS) and not self._find_saltenv(METALK8S_KUBECONFIG_SLS):
            return Hint(
                "start it on the bootstrap node: ", Command("systemctl restart apiserver-proxy")
            )
        return Hint(
            "the kubelet runs it as the static Pod apiserver-proxy; check both on the"
            " bootstrap node: ",
            Command("systemctl status kubelet && crictl ps --all --name nginx"),
        )

    def _rewrite_with_metalk8s(self) -> Hint | None:
        if self.kubeconfig != METALK8S_KUBECONFIG:
            return None
        environment = self._find_saltenv(METALK8S_KUBECONFIG_SLS)
        if environment is None:
            return None
        words = ["salt-call", "state.sls", METALK8S_KUBECONFIG_SLS]
        # With several versions installed, the minion's configuration has the right saltenv.
        if len(self._saltenvs) == 1:
            words.append(f"saltenv={environment}")
        # The state also configures the package repositories. MetalK8s looks up their address with
        # the very kubeconfig that is broken, and the state does not render without it.
        endpoint = {"ip": self.opts.get("interface"), "ports": {"http": METALK8S_REPOSITORY_PORT}}
        pillar = {"metalk8s": {"endpoints": {"repositories": endpoint}}}
        argument = shlex.quote(json.dumps(pillar, separators=(",", ":")))
        return Hint(
            "let MetalK8s write a new kubeconfig, on the bootstrap node: ",
            Command(f"{shlex.join(words)} pillar={argument}"),
        )

    def _renew_standalone(self) -> Command | None:
        environment = self._find_saltenv(CERTIFICATES_SLS)
        if environment is None:
            return None
        refresh = self._format_salt("saltutil.refresh_pillar", "wait=True")
        renew = self._format_salt("state.apply", CERTIFICATES_SLS, f"saltenv={environment}")
        return chain_commands(refresh, renew)

    def _format_salt(self, *words: str) -> Command:
        return Command(shlex.join(["salt", get_master_node(self.opts), *words]))

    def _find_saltenv(self, sls: str) -> str | None:
        """Return the newest saltenv that has this SLS, or None."""
        try:
            return next((name for name in self._saltenvs if self._files.has_sls(sls, name)), None)
        except UnreachableError:
            return None

    @cached_property
    def _saltenvs(self) -> list[str]:
        """The names of the saltenvs that deploy nodes, the newest first."""
        roots = self.opts.get("file_roots") or {}
        names = [name for name in roots if name.startswith(saltenv.PREFIX)]
        return sorted(names, key=lambda name: [*map(int, re.findall(r"\d+", name))], reverse=True)

    @cached_property
    def _files(self) -> FileServer:
        return FileServer(self.opts)
