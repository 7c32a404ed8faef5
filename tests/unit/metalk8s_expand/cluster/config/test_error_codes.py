"""Each kind of invalid input has a stable code that programs can rely on."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from metalk8s_expand.cluster.config import settings
from metalk8s_expand.cluster.config.arguments import parse_seconds, parse_selection, validate_flags
from metalk8s_expand.deployments.metalk8s.address_families import ensure_families_supported
from metalk8s_expand.platform.errors import SettingsError
from tests.fakes.runner import PILLAR

DECLARED = settings.parse(PILLAR)
IPV6 = settings.parse({**PILLAR, "nodes": {"w-1": {"profile": "worker", "address": "fd00::3"}}})


@pytest.mark.parametrize(
    ("code", "call"),
    [
        ("invalid-declaration", lambda: settings.parse({"nodes": []})),
        ("invalid-argument", lambda: parse_selection(12)),
        ("invalid-argument", lambda: parse_seconds("wait_s", -1)),
        ("invalid-argument", lambda: validate_flags(dry_run="no")),
        ("node-not-declared", lambda: DECLARED.node("w-9")),
        ("node-not-declared", lambda: parse_selection("w-8,w-9").resolve(DECLARED)),
        ("no-matching-node", lambda: parse_selection("x-*").resolve(DECLARED)),
        ("no-matching-node", lambda: parse_selection("w-1", "infra").resolve(DECLARED)),
        ("node-already-declared", lambda: settings.with_node(DECLARED, "w-1", {"version": "3"})),
        ("ipv6-unsupported", lambda: ensure_families_supported(lambda _: True, IPV6)),
    ],
)
def test_error_has_its_code(code: str, call: Callable[[], object]) -> None:
    with pytest.raises(SettingsError) as raised:
        call()

    assert raised.value.code == code
