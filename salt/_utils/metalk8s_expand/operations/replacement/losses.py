"""Find the labels and taints that the old Node has, and the new one will lack."""

from __future__ import annotations

import re

from metalk8s_expand.cluster.nodes import manifest, roles
from metalk8s_expand.cluster.nodes.manifest import NOTHING_OWNED
from metalk8s_expand.cluster.workloads.loss_rules import Loss, LossCode, format_name
from metalk8s_expand.operations.registration.ownership_store import load_records
from metalk8s_expand.operations.replacement.rules import Observation
from metalk8s_expand.platform.kubernetes.client import Kube
from metalk8s_expand.platform.kubernetes.objects import TaintData, get_labels, get_taints
from metalk8s_expand.platform.sanitize import sanitize

# Such taints reflect the state of one machine, such as being unreachable.
CONDITION_TAINT_PREFIXES = ("node.kubernetes.io/", "node.scality.com/")


def find_lost_fields(kube: Kube, observed: Observation) -> tuple[dict[str, str], list[str]]:
    """Compare the old Node with the new node's declaration, and with its Node if that exists."""
    old, new = observed.node, observed.new
    if old is None:
        return {}, []
    new_node, dropped = None, NOTHING_OWNED
    if observed.keeps_name:
        # If we have set a field that is no longer declared, the operator has dropped it.
        records, _ = load_records(kube, [new.name])
        dropped = records.get(new.name, NOTHING_OWNED).restrict_to(old)
    else:
        new_node = kube.node(new.name)

    kept = {**get_labels(new_node or {}), **manifest.build_desired_labels(new)}
    ignored = {*roles.format_label_keys(roles.CORE), *dropped.labels}
    labels = {
        sanitize(key): sanitize(value)
        for key, value in sorted(get_labels(old).items())
        if key not in ignored
        and value != kept.get(key)
        and not manifest.is_routine_label(key, value)
    }
    taints = {
        _format_taint(each)
        for each in get_taints(old)
        if not (roles.is_core_role_key(each["key"]) and each["effect"] == roles.NO_SCHEDULE)
        and not each["key"].startswith(CONDITION_TAINT_PREFIXES)
        and (each["key"], each["effect"]) not in dropped.taints
    }
    kept_taints = [*(taint.as_dict() for taint in new.taints), *get_taints(new_node or {})]
    return labels, sorted(taints.difference(map(_format_taint, kept_taints)))


def build_taint_loss(observed: Observation, taint: str) -> Loss:
    return Loss(
        LossCode.CLUSTER,
        observed.name,
        f"taint:{format_name(re.split('[=:]', taint)[0])}",
        f"The new {observed.new.name}",
        f"lacks the taint {taint}",
        "declare it, or the node takes any Pod",
    )


def _format_taint(taint: TaintData) -> str:
    value = f"={taint['value']}" if taint.get("value") else ""
    return sanitize(f"{taint['key']}{value}:{taint['effect']}")
