"""The check ``firewall`` on the output of the real nft and iptables."""

from __future__ import annotations

import json
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from metalk8s_expand.cluster.nodes import roles
from metalk8s_expand.operations.preflight import findings
from metalk8s_expand.operations.preflight.checks import context as checks_context
from metalk8s_expand.operations.preflight.checks.context import CheckContext
from tests.unit.metalk8s_expand.operations.preflight.checks import hosts
from tests.unit.metalk8s_expand.operations.preflight.checks.firewalls import (
    BLOCKED,
    CASES,
    OPEN,
    UNKNOWN,
)
from tests.unit.metalk8s_expand.operations.preflight.checks.hosts import (
    FILTERS,
    checks,
    host,
    metalk8s,
)
from tests.unit.metalk8s_expand.operations.preflight.checks.test_checks import v6

FIREWALLD = {"services": {"firewalld": {"active": True, "enabled": True}}}


def run_check(context: CheckContext) -> str:
    results = checks(context)
    assert [name for name, _ in results] in ([], ["firewall"])
    assert not any(
        "the check itself failed" in finding.found for finding in hosts.run_checks(context)
    )
    return results[0][1] if results else OPEN


@pytest.mark.parametrize("name", CASES)
def test_rules_have_expected_result(name: str) -> None:
    changes = {"filters": FILTERS[name]}
    context = v6(**changes) if name.startswith("IPv6") else host(changes)
    assert run_check(context) == CASES[name][0]


@pytest.mark.parametrize(
    ("name", "expected"),
    [
        ("iptables-nft: forward, other interface", OPEN),
        ("iptables-nft: forward, final reject", BLOCKED),
        ("iptables-legacy: forward policy", UNKNOWN),
        ("nft: forward, other interface", BLOCKED),
        ("nft: forward, interface set", BLOCKED),
        ("iptables-nft: input policy", BLOCKED),
    ],
)
def test_calico_overrides_only_the_policy_of_its_own_chain(name: str, expected: str) -> None:
    assert run_check(metalk8s({"filters": FILTERS[name]})) == expected


@pytest.mark.parametrize(("pods", "expected"), [("10.233.0.0/16", OPEN), ("10.9.0.0/16", BLOCKED)])
def test_rules_of_a_running_flannel_count(pods: str, expected: str) -> None:
    lines = [
        "*filter",
        ":FORWARD DROP [0:0]",
        ":FLANNEL-FWD - [0:0]",
        "-A FORWARD -j FLANNEL-FWD",
        f"-A FLANNEL-FWD -s {pods} -j ACCEPT",
        f"-A FLANNEL-FWD -d {pods} -j ACCEPT",
        "COMMIT",
    ]
    assert run_check(host({"filters|iptables": "\n".join(lines)})) == expected


def test_worker_needs_no_api_server_port() -> None:
    worker = hosts.node(node_roles=(roles.NODE,))
    assert run_check(host({"filters": FILTERS["iptables-nft: input, one port"]}, worker)) == OPEN


@pytest.mark.parametrize("program", ["nftables", "iptables_legacy"])
@pytest.mark.parametrize("output", [None, "garbage", '{"nftables": [', "*filter\n"])
def test_unreadable_rules_are_unknown(program: str, output: str | None) -> None:
    assert run_check(host({f"filters|{program}": output})) == UNKNOWN


@pytest.mark.parametrize(
    ("name", "missing", "expected"),
    [
        ("iptables-nft: input, ports", "iptables", UNKNOWN),
        ("iptables-nft: forward, final reject", "iptables", BLOCKED),
        ("iptables-nft: input policy", "nftables", BLOCKED),
        ("iptables-nft: input, ports", "nftables", UNKNOWN),
    ],
)
def test_one_program_alone_proves_only_a_block(name: str, missing: str, expected: str) -> None:
    assert run_check(host({"filters": {**FILTERS[name], missing: None}})) == expected


def test_firewall_service_is_reported_once_unless_its_check_is_skipped() -> None:
    context = host({**FIREWALLD, "filters": FILTERS["nft: input, reject"]})
    assert checks(context) == [("services", checks_context.Severity.ERROR)]
    [finding] = findings.run_checks([context], lambda name: {"services"})
    assert (finding.check, finding.severity) == ("firewall", checks_context.Severity.ERROR)


@pytest.mark.parametrize(
    ("name", "command"),
    [
        ("iptables-nft: forward policy", "nft list table ip filter"),
        ("iptables-legacy: forward policy", "iptables-legacy --table filter --list-rules"),
    ],
)
def test_remedy_lists_the_rules_of_the_right_backend(name: str, command: str) -> None:
    [finding] = hosts.run_checks(host({"filters": FILTERS[name]}))
    assert finding.hint.text.endswith(command)


KEYS = st.sampled_from(
    ["match", "left", "right", "op", "vmap", "key", "data", "set", "xt", "jump", "target", "&"]
)
EXPRESSIONS = st.recursive(
    st.none() | st.integers() | KEYS,
    lambda inner: st.lists(inner, max_size=2) | st.dictionaries(KEYS, inner, max_size=3),
)


@given(st.lists(EXPRESSIONS, max_size=3))
def test_unfamiliar_rule_never_opens_a_closed_chain(statements: list[Any]) -> None:
    directory_with = {"family": "inet", "table": "t"}
    objects = [
        {"table": {"family": "inet", "name": "t"}},
        {"chain": {**directory_with, "name": "c", "hook": "forward", "policy": "drop"}},
        {"rule": {**directory_with, "chain": "c", "expr": statements}},
    ]
    assert run_check(host({"filters|nftables": json.dumps({"nftables": objects})})) != OPEN
