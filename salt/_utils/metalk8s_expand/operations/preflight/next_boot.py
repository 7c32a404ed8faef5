"""Run the preflight checks that say whether a node's kubelet will work after a reboot.

The facts come through the minion, so a node that is not declared needs no SSH settings.
"""

from __future__ import annotations

import base64
import json
import shlex
from collections.abc import Sequence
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
from metalk8s_expand.platform.messages import Problem
from metalk8s_expand.platform.remote import host_facts
from metalk8s_expand.platform.salt.orchestration_result import summarize_return
from metalk8s_expand.platform.ssh.client import build_python_launcher, build_source, parse_response

CHECKS = (CheckName.SWAP, CheckName.KERNEL_MODULES, CheckName.SERVICES, CheckName.SELINUX)
FUNCTION = "cmd.run"


class NextBootCheck:
    def __init__(
        self, cluster: ClusterContext, settings: Settings, nodes: Sequence[NodeObject]
    ) -> None:
        self._cluster = cluster
        self._settings = settings
        self._nodes = {
            get_name(node): NodeSpec(
                get_name(node), get_labels(node).get(VERSION_LABEL, ""), (), ()
            )
            for node in nodes
        }
        facts = collect_cluster_facts(cluster, replace(settings, nodes=self._nodes))
        # No deployment follows that would turn swap off.
        profiles = {key: replace(each, disables_swap=False) for key, each in facts.profiles.items()}
        self._facts = replace(facts, profiles=profiles, preparations={})

    def run(self, name: str) -> tuple[list[Problem], list[Problem]]:
        """Return the failures and the unknowns. A warning about the next boot is a failure here."""
        host = CheckContext(self._nodes[name], self._gather_facts(name), {}, 0.0, self._facts)
        skipped = set(self._settings.get_skipped_checks(name))
        if self._facts.accepts_swap:
            skipped.add(CheckName.SWAP)
        findings = [
            Finding.from_failure(name, check.value, failure)
            for check in CHECKS
            if check not in skipped and (failure := run_check(host, check.value))
        ]
        if CheckName.SERVICES not in skipped:
            findings += _find_disabled_services(host)
        return (
            [each.as_problem for each in findings if each.severity is not Severity.UNKNOWN],
            [each.as_problem for each in findings if each.severity is Severity.UNKNOWN],
        )

    def _gather_facts(self, name: str) -> HostFacts:
        requirements = self._facts.get_profile(self._nodes[name]).requirements
        request: FactsRequest = {
            "modules": system.MODULES,
            "services": software.list_services_to_query(requirements),
            "seconds": self._settings.thresholds.probe_timeout_s,
            "sources": read_source_overrides(self._cluster).get(name) or {},
        }
        script = ["sh", "-c", build_python_launcher(sudo=False), "sh", json.dumps(request)]
        # Salt would replace the escape sequences in plain text.
        source = base64.b64encode(build_source(host_facts, None).encode()).decode()
        options = {"__kwarg__": True, "python_shell": True, "stdin": source}
        arguments = [f"base64 -d | {shlex.join(script)}", options]
        returns = self._cluster.minions().run_job(
            [name],
            FUNCTION,
            arguments,
            parse=lambda output: parse_response(str(output), host_facts.MARK) or output,
        )
        facts = returns.get(name, "its minion does not respond")
        if not isinstance(facts, dict):
            raise UnreachableError(
                summarize_return(facts), code="host-inspection-failed", node=name
            )
        return cast("HostFacts", facts)


def _find_disabled_services(host: CheckContext) -> list[Finding]:
    """The check of a new host leaves this to the deployment."""
    states = host.facts.get("services") or {}
    return [
        Finding(
            host.name,
            CheckName.SERVICES.value,
            f"{name} is disabled",
            "enabled",
            suggest_as_root(f"systemctl enable {name}"),
            code="services-disabled",
        )
        for name in ("kubelet", "salt-minion")
        if name in states and states[name]["enabled"] is False and not states[name].get("masked")
    ]
