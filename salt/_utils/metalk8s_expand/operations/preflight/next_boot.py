"""Check that a node's kubelet will work after a reboot.

The facts come through the minion, so a node that is not declared needs no SSH settings.
"""

from __future__ import annotations

import base64
import json
import shlex
from collections.abc import Iterator, Sequence
from dataclasses import replace
from typing import cast

from metalk8s_expand.cluster.config.preflight import CheckName
from metalk8s_expand.cluster.config.settings import Settings
from metalk8s_expand.cluster.context import ClusterContext
from metalk8s_expand.cluster.nodes.manifest import VERSION_LABEL
from metalk8s_expand.cluster.nodes.spec import NodeSpec
from metalk8s_expand.operations.preflight.checks import software, system
from metalk8s_expand.operations.preflight.checks.context import (
    CheckContext,
    HostFacts,
    Severity,
    suggest_as_root,
)
from metalk8s_expand.operations.preflight.cluster_facts import collect_cluster_facts
from metalk8s_expand.operations.preflight.facts_request import FactsRequest
from metalk8s_expand.operations.preflight.findings import Finding, run_check
from metalk8s_expand.operations.preflight.hosts import read_source_overrides
from metalk8s_expand.platform.errors import UnreachableError
from metalk8s_expand.platform.kubernetes.objects import NodeObject, get_labels, get_name
from metalk8s_expand.platform.messages import Notice
from metalk8s_expand.platform.remote import host_facts
from metalk8s_expand.platform.salt.orchestration_result import summarize_return
from metalk8s_expand.platform.ssh.client import build_python_launcher, build_source, parse_response

CHECKS = (CheckName.SWAP, CheckName.KERNEL_MODULES, CheckName.SERVICES, CheckName.SELINUX)
FUNCTION = "cmd.run"


class NextBootCheck:
    """Collects the facts of the cluster once for all ``nodes``."""

    def __init__(
        self, cluster: ClusterContext, settings: Settings, nodes: Sequence[NodeObject]
    ) -> None:
        versions = {get_name(node): get_labels(node).get(VERSION_LABEL, "") for node in nodes}
        self._nodes = {name: NodeSpec(name, version, (), ()) for name, version in versions.items()}
        self._cluster, self._settings = cluster, settings
        facts = collect_cluster_facts(cluster, replace(settings, nodes=self._nodes))
        # No deployment follows that would turn swap off.
        profiles = {key: replace(each, disables_swap=False) for key, each in facts.profiles.items()}
        self._facts = replace(facts, profiles=profiles, preparations={})

    def run(self, name: str) -> tuple[list[Notice], list[Notice]]:
        """Return the failures and the unknowns. A warning about the next boot is a failure here."""
        node = self._nodes[name]
        findings = list(self._check(CheckContext(node, self._gather(node), {}, 0.0, self._facts)))
        return (
            [each.as_notice for each in findings if each.severity != Severity.UNKNOWN],
            [each.as_notice for each in findings if each.severity == Severity.UNKNOWN],
        )

    def _check(self, host: CheckContext) -> Iterator[Finding]:
        skipped = self._settings.get_skipped_checks(host.name)
        for check in CHECKS:
            if check not in skipped and (failure := run_check(host, check.value)):
                yield Finding.from_failure(host.name, check.value, failure)
        # On a new host, the deployment enables these. The check has reported a masked one.
        for name in () if CheckName.SERVICES in skipped else ("kubelet", "salt-minion"):
            state = (host.facts.get("services") or {}).get(name)
            if state and state["enabled"] is False and not state.get("masked"):
                found, hint = f"{name} is disabled", suggest_as_root(f"systemctl enable {name}")
                yield Finding(
                    host.name, "services", found, "enabled", hint, code="services-disabled"
                )

    def _gather(self, node: NodeSpec) -> HostFacts:
        request: FactsRequest = {
            "modules": system.MODULES,
            "services": software.list_services_to_query(self._facts.get_profile(node).requirements),
            "seconds": self._settings.thresholds.probe_timeout_s,
            "sources": read_source_overrides(self._cluster).get(node.name) or {},
        }
        command = shlex.join(["sh", "-c", build_python_launcher(False), "sh", json.dumps(request)])
        # Salt would replace the escape sequences in plain text.
        source = base64.b64encode(build_source(host_facts, None).encode()).decode()
        returns = self._cluster.minions().run_job(
            [node.name],
            FUNCTION,
            [f"base64 -d | {command}", {"__kwarg__": True, "python_shell": True, "stdin": source}],
            parse=lambda output: parse_response(str(output), host_facts.MARK) or output,
        )
        facts = returns.get(node.name, "its minion does not respond")
        if isinstance(facts, dict):
            return cast("HostFacts", facts)
        message = summarize_return(facts)
        raise UnreachableError(message, code="host-inspection-failed", node=node.name)
