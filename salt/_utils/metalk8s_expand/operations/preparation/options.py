"""The options of ``prepare``."""

from __future__ import annotations

from dataclasses import dataclass

from metalk8s_expand.runs.options import RunOptions


@dataclass(frozen=True)
class PrepareOptions(RunOptions):
    """The options of ``prepare``, apart from ``PlanOptions``. See ``ExpandOptions``."""

    skip_failed: bool = False
