"""Parse the quantities of resource requests, such as ``500m`` or ``2Gi``."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from contextlib import suppress


def parse_resources(quantities: Mapping[str, str] | None) -> Counter[str]:
    """Convert each quantity to thousandths. Skip malformed ones."""
    # Importing the package is slow, and most commands do not get here.
    from kubernetes.utils import parse_quantity

    resources: Counter[str] = Counter()
    for name, text in (quantities or {}).items():
        with suppress(ValueError, ArithmeticError):
            # As a Decimal, a huge exponent would take very long to round.
            resources[name] = round(float(parse_quantity(text)) * 1000)
    return resources
