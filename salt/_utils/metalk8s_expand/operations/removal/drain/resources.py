"""Compute the resources that a Pod requests, as the scheduler does."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Mapping

from metalk8s_expand.platform.kubernetes.types import Container, PodObject, PodSpec

_QUANTITY = re.compile(r"\+?(\d{1,30}(?:\.\d*)?(?:[eE][-+]?\d{1,2})?)([KMGTPE]i|[numkMGTPE]?)")
_FACTORS = {
    **{unit: 1000.0**power for power, unit in enumerate([*"num", "", *"kMGTPE"], -3)},
    **{f"{unit}i": 1024.0**power for power, unit in enumerate("KMGTPE", 1)},
}


def parse_resources(quantities: Mapping[str, str] | None) -> Counter[str]:
    """Convert quantities such as ``500m`` or ``2Gi`` to thousandths. Skip malformed ones."""
    matches = {name: _QUANTITY.fullmatch(str(text)) for name, text in (quantities or {}).items()}
    return Counter(
        {
            name: round(float(match[1]) * _FACTORS[match[2]] * 1000)
            for name, match in matches.items()
            if match
        }
    )


def compute_requests(pod: PodObject) -> Counter[str]:
    """Return what a Pod takes from a Node's allocatable resources, in thousandths."""
    spec = pod.get("spec") or {}
    running: Counter[str] = Counter()
    peak = _read_requests(spec)
    for container in spec.get("initContainers") or ():
        peak |= running + _read_requests(container)
        # A sidecar keeps running next to all later containers.
        if container.get("restartPolicy") == "Always":
            running += _read_requests(container)
    for container in spec.get("containers") or ():
        running += _read_requests(container)
    return (running | peak) + parse_resources({**(spec.get("overhead") or {}), "pods": "1"})


def _read_requests(owner: Container | PodSpec) -> Counter[str]:
    return parse_resources((owner.get("resources") or {}).get("requests"))
