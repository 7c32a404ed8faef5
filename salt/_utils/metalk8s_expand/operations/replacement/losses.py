"""Find the roles, labels and taints of an old Node that its replacement will lack."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

from metalk8s_expand.cluster.nodes import manifest, roles
from metalk8s_expand.cluster.nodes.manifest import OwnedFields
from metalk8s_expand.cluster.workloads.loss_rules import Loss, LossCode, format_name
from metalk8s_expand.operations.replacement.rules import Observation
from metalk8s_expand.platform.kubernetes.objects import (
    NodeObject,
    TaintData,
    get_labels,
    get_taints,
)
from metalk8s_expand.platform.messages import Problem
from metalk8s_expand.platform.sanitize import sanitize

# Such taints reflect the state of one machine, such as being unreachable.
CONDITION_TAINT_PREFIXES = ("node.kubernetes.io/", "node.scality.com/")


@dataclass(frozen=True)
class Losses:
    """What the old Node has, and the new one will not."""

    roles: Sequence[str] = ()
    labels: Mapping[str, str] = field(default_factory=dict)
    # In the notation of kubectl: KEY=VALUE:EFFECT.
    taints: Sequence[str] = ()

    def describe(self, new_name: str) -> list[Problem]:
        """Return a warning about the roles and one about the labels."""
        labels = [f"{key}={value}" for key, value in self.labels.items()]
        kinds = (
            ("roles-not-kept", "roles", self.roles),
            ("labels-not-kept", "labels", labels),
        )
        return [
            Problem(
                code,
                f"the replacement does not get these {noun} of the old node: {', '.join(items)};"
                f" to keep them, declare them for {new_name}, unless an agent maintains them",
            )
            for code, noun, items in kinds
            if items
        ]

    def list_taints(self, old_name: str, new_name: str) -> tuple[Loss, ...]:
        """Without its taint, a dedicated node takes any Pod."""
        return tuple(
            Loss(
                LossCode.CLUSTER,
                old_name,
                f"taint:{format_name(re.split('[=:]', taint)[0])}",
                f"The new {new_name}",
                f"lacks the taint {taint}",
                "declare it, or the node takes any Pod",
            )
            for taint in self.taints
        )


def find_losses(observed: Observation, dropped: OwnedFields, new_node: NodeObject | None) -> Losses:
    """Compare the old Node with the new node's declaration, and with its Node if that exists.

    ``dropped`` are fields whose absence from the declaration is the operator's own edit.
    """
    old_node = observed.node or {}
    kept_labels = {
        **get_labels(new_node or {}),
        **manifest.build_desired_labels(observed.new),
    }
    ignored = {*roles.format_label_keys(roles.CORE), *dropped.labels}
    labels = {
        sanitize(key): sanitize(value)
        for key, value in sorted(get_labels(old_node).items())
        if key not in ignored
        and value != kept_labels.get(key)
        and not manifest.is_routine_label(key, value)
    }

    declared_taints = [taint.as_dict() for taint in observed.new.taints]
    kept_taints = set(map(_format_taint, [*declared_taints, *get_taints(new_node or {})]))
    taints = {_format_taint(taint) for taint in get_taints(old_node) if _is_custom(taint, dropped)}
    return Losses(observed.lost_roles, labels, sorted(taints - kept_taints))


def _is_custom(taint: TaintData, dropped: OwnedFields) -> bool:
    key, effect = taint["key"], taint["effect"]
    if roles.is_core_role_key(key) and effect == roles.NO_SCHEDULE:
        return False
    return not key.startswith(CONDITION_TAINT_PREFIXES) and (key, effect) not in dropped.taints


def _format_taint(taint: TaintData) -> str:
    value = f"={taint['value']}" if taint.get("value") else ""
    return sanitize(f"{taint['key']}{value}:{taint['effect']}")
