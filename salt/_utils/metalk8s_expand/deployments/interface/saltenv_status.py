"""What ``status`` reports about a saltenv. The keys and values are a public interface."""

from __future__ import annotations

from typing import TypedDict

from metalk8s_expand.platform.enums import StrEnum


class Adjustment(StrEnum):
    """A change that makes MetalK8s's deployment of a node less disruptive."""

    # The controller managers are not killed.
    CONTROLLER_MANAGER = "controller_manager"
    # CoreDNS restarts once per run, instead of once per infra node.
    COREDNS = "coredns"
    # A new etcd member joins as a learner.
    ETCD_LEARNER = "etcd_learner"
    # A node is uncordoned only once it is verified.
    UNCORDON = "uncordon"


class AdjustmentState(StrEnum):
    """Whether ``expand`` would make an adjustment in a saltenv."""

    APPLIES = "applies"
    # The deployment does not cause this disruption.
    NOT_NEEDED = "not needed"
    # The deployment may cause this disruption, and it is not avoided.
    UNAVAILABLE = "unavailable"
    # A fault or a timeout prevented the inspection.
    UNKNOWN = "unknown"


class SaltenvData(TypedDict):
    """The MetalK8s release in a saltenv, and the adjustments to its deployment."""

    version: str
    # Whether this extension was checked against that release.
    known: bool
    # A value of ``AdjustmentState`` for each value of ``Adjustment``.
    adjustments: dict[str, str]
    # Why adjustments are unavailable or unknown, or None if none is.
    reason: str | None
