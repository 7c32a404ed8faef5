"""Count API requests, using the metrics of the API server."""

from __future__ import annotations

import re
from collections import Counter

from metalk8s_expand.platform.kubernetes.client import Kube

_SAMPLE = re.compile(r"apiserver_request_total{(?P<labels>[^}]*)} (?P<value>\S+)")
_LABEL = re.compile(r'(\w+)="([^"]*)"')
_READS = ("GET", "LIST", "WATCH")

Requests = Counter[tuple[str, str]]


def requests(kube: Kube, *resources: str) -> Requests:
    """Return the number of requests for these resources, by verb and resource.

    The API server counts from its start; dry runs are left out.
    """
    counts: Requests = Counter()
    for sample in _SAMPLE.finditer(kube.get_text("/metrics")[1]):
        labels = dict(_LABEL.findall(sample["labels"]))
        if labels["resource"] in resources and not labels["dry_run"]:
            counts[labels["verb"], labels["resource"]] += int(float(sample["value"]))
    return counts


def writes(found: Requests) -> Requests:
    """Return the requests that change an object."""
    return Counter({key: count for key, count in found.items() if key[0] not in _READS})
