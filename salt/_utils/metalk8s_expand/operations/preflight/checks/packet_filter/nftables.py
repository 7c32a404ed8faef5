"""Parse the output of ``nft --json list ruleset``; libnftables-json(5) describes it."""

from __future__ import annotations

import json
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from metalk8s_expand.operations.preflight.checks.packet_filter import iptables
from metalk8s_expand.operations.preflight.checks.packet_filter.rules import (
    PROTOCOLS,
    TCP_FLAGS,
    Chain,
    Field,
    FlagsMatch,
    Match,
    Range,
    Rule,
    RuleCondition,
    Table,
    Undecidable,
    Verdict,
    parse_network,
    parse_protocol,
)

# The elements of a table's named sets and maps, by name.
Sets = Mapping[str, Sequence[Any]]

VERDICTS = {
    "accept": Verdict.ACCEPT,
    "drop": Verdict.DROP,
    "reject": Verdict.DROP,
    "return": Verdict.RETURN,
    "continue": Verdict.CONTINUE,
    "jump": Verdict.JUMP,
    "goto": Verdict.GOTO,
}
# These statements neither test a packet nor accept or drop it.
NEUTRAL_STATEMENTS = frozenset({"counter", "log", "mangle", "notrack", "flow", "ct helper", "dup"})
# Whether a rule continues past one of these statements depends on earlier traffic.
STATEFUL_STATEMENTS = frozenset({"limit", "quota", "meter", "ct count", "set"})
FIELDS = {
    "meta iif": Field.INPUT_INTERFACE,  # codespell:ignore iif
    "meta iifname": Field.INPUT_INTERFACE,
    "meta oif": Field.OUTPUT_INTERFACE,
    "meta oifname": Field.OUTPUT_INTERFACE,
    "meta nfproto": Field.VERSION,
    "meta l4proto": Field.PROTOCOL,
    "ct state": Field.STATE,
    "ip protocol": Field.PROTOCOL,
    "ip saddr": Field.SOURCE,
    "ip daddr": Field.DESTINATION,
    "ip6 nexthdr": Field.PROTOCOL,
    "ip6 saddr": Field.SOURCE,
    "ip6 daddr": Field.DESTINATION,
    **{f"{header} sport": Field.SOURCE_PORT for header in ("tcp", "udp", "th")},
    **{f"{header} dport": Field.DESTINATION_PORT for header in ("tcp", "udp", "th")},
}
# kube-proxy and the network plugins manage these tables. They exist on a host that is being
# redeployed, and are not part of the operator's firewall.
CLUSTER_TABLES = ("kube-proxy", "flannel-ipv4", "flannel-ipv6", "calico", "cni_hostport")


def parse_tables(text: str, version: int) -> list[Table]:
    """Parse nft's JSON ruleset into the tables that can filter packets of IP ``version`` (4 or 6).

    Dormant tables, and those that kube-proxy and the network plugins manage, are omitted.
    """
    objects: defaultdict[tuple[str, str], list[tuple[str, Any]]] = defaultdict(list)
    headers = []
    for entry in json.loads(text)["nftables"]:
        [(kind, body)] = entry.items()
        if kind == "table":
            headers.append(body)
        elif "table" in body:
            objects[body["family"], body["table"]].append((kind, body))
    ip_families = ("inet", "ip" if version == 4 else "ip6")
    tables = []
    for header in headers:
        family, name = header["family"], header["name"]
        flags = set(_as_list(header.get("flags", [])))
        if family not in (*ip_families, "bridge", "netdev"):
            continue
        if name in CLUSTER_TABLES or "dormant" in flags:
            continue
        # Some versions of nft print garbage in place of the flag "dormant", so a table with an
        # unrecognized flag may be inactive.
        always_applies = family in ip_families and flags <= {"owner", "persist"}
        chains = _parse_chains(objects[family, name])
        tables.append(Table(f"{family} {name}", chains, always_applies=always_applies))
    return tables


def _parse_chains(objects: Sequence[tuple[str, Any]]) -> dict[str, Chain]:
    sets = {body["name"]: body.get("elem", []) for kind, body in objects if kind in ("set", "map")}
    rules: defaultdict[str, list[Rule]] = defaultdict(list)
    for kind, body in objects:
        if kind == "rule":
            rules[body["chain"]].extend(_parse_rule(body["expr"], sets))
    chains = {}
    for kind, body in objects:
        if kind == "chain":
            hook = "" if body.get("type") == "nat" else body.get("hook", "")
            policy = VERDICTS[body.get("policy", "accept")]
            chain_rules = rules[body["name"]]
            if hook == "ingress":
                chain_rules.insert(0, _make_device_filter(body.get("dev")))
            chains[body["name"]] = Chain(chain_rules, hook, policy)
    return chains


def _make_device_filter(devices: Any) -> Rule:
    """Return a rule that accepts every packet arriving on an interface other than ``devices``.

    An ingress chain only sees the packets of the devices that it is bound to. Putting this rule
    first in the chain models that.
    """
    return Rule([Match(Field.INPUT_INTERFACE, _as_list(devices), negated=True)], Verdict.ACCEPT)


def _parse_rule(statements: Sequence[Any], sets: Sets) -> Iterator[Rule]:
    """Convert the statements of one nftables rule into Rule objects.

    This usually yields one Rule. A verdict map (``vmap``) adds one for each of its elements.
    """
    conditions: list[RuleCondition] = []
    fallback = Verdict.CONTINUE
    for statement in statements:
        [(kind, body)] = statement.items()
        if kind in VERDICTS:
            yield _make_rule(conditions, statement)
            return
        if kind == "match":
            conditions += _parse_match(body["left"], body["op"], body["right"], sets)
        elif kind == "vmap":
            for key, verdict in _list_elements(body["data"], sets):
                matches = _parse_match(body["key"], "==", key, sets)
                yield _make_rule([*conditions, *matches], verdict)
        elif kind == "xt" and body and body["type"] == "target":
            fallback = _parse_xt_target(body["name"])
        elif kind in STATEFUL_STATEMENTS or (kind == "xt" and body):
            conditions.append(Undecidable())
        elif kind not in NEUTRAL_STATEMENTS:
            conditions.append(Undecidable())
            fallback = Verdict.UNKNOWN
    yield Rule(conditions, fallback)


def _make_rule(conditions: Sequence[RuleCondition], statement: Mapping[str, Any]) -> Rule:
    [(kind, body)] = statement.items()
    if kind == "reject" and body and body.get("type") in ("icmp", "icmpv6"):
        # nft omits the condition on the IP version that the type of the response implies.
        version = "ipv4" if body["type"] == "icmp" else "ipv6"
        conditions = [*conditions, Match(Field.VERSION, [version])]
    if kind == "reject" and body and body.get("type") == "tcp reset":
        conditions = [*conditions, *_match_header("tcp")]
    target = body["target"] if kind in ("jump", "goto") else ""
    return Rule(conditions, VERDICTS[kind], target)


def _parse_xt_target(name: str) -> Verdict:
    if name in iptables.NON_TERMINATING:
        return Verdict.CONTINUE
    return iptables.VERDICTS.get(name, Verdict.UNKNOWN)


def _parse_match(left: Any, operator: str, right: Any, sets: Sets) -> list[RuleCondition]:
    name = _format_expression(left)
    if name == "tcp flags" or ("&" in left and _format_expression(left["&"][0]) == "tcp flags"):
        return [*_match_header("tcp"), _parse_flags(left, operator, right)]
    conditions = _match_header(name.partition(" ")[0])
    if name not in FIELDS or operator not in ("==", "!=", "in"):
        return [*conditions, Undecidable()]
    field = FIELDS[name]
    values = [_parse_value(field, element) for element in _list_elements(right, sets)]
    return [*conditions, Match(field, values, negated=operator == "!=")]


def _format_expression(expression: Mapping[str, Any]) -> str:
    """Convert a JSON expression that names a packet field to nft syntax, such as "tcp dport".

    Returns an empty string for anything but a payload, meta or ct expression.
    """
    [(kind, body)] = expression.items()
    if kind == "payload":
        return f"{body.get('protocol')} {body.get('field')}"
    return f"{kind} {body['key']}" if kind in ("meta", "ct") else ""


def _match_header(header: str) -> list[RuleCondition]:
    """Return the conditions that a rule implies by referring to a protocol header.

    For example, "tcp dport 22" matches only TCP packets, so "tcp" gives a condition on the
    protocol. The list is empty if ``header`` is not a known protocol.
    """
    if header in ("ip", "ip6"):
        return [Match(Field.VERSION, ["ipv4" if header == "ip" else "ipv6"])]
    return [Match(Field.PROTOCOL, [parse_protocol(header)])] if header in PROTOCOLS else []


def _parse_flags(left: Mapping[str, Any], operator: str, right: Any) -> RuleCondition:
    mask = _list_flags(left["&"][1]) if "&" in left else TCP_FLAGS
    flags = _list_flags(right)
    if mask is None or flags is None or operator not in ("==", "!=", "in"):
        return Undecidable()
    if operator == "in":
        return FlagsMatch(mask & flags, frozenset(), negated=True)
    return FlagsMatch(mask, flags, negated=operator == "!=")


def _list_flags(value: Any) -> frozenset[str] | None:
    if value == 0:
        return frozenset()
    if isinstance(value, str):
        return frozenset({value})
    operands = value.get("|") if isinstance(value, dict) else value
    if not isinstance(operands, list):
        return None
    flags: frozenset[str] = frozenset()
    for operand in operands:
        more = _list_flags(operand)
        if more is None:
            return None
        flags |= more
    return flags


def _list_elements(value: Any, sets: Sets) -> Sequence[Any]:
    if isinstance(value, str) and value.startswith("@"):
        return sets[value[1:]]
    if isinstance(value, dict) and "set" in value:
        return _as_list(value["set"])
    return _as_list(value)


def _parse_value(field: Field, value: Any) -> Range | str | None:
    if isinstance(value, dict):
        return _parse_compound_value(field, value)
    if field in (Field.SOURCE, Field.DESTINATION):
        return parse_network(str(value))
    if field is Field.PROTOCOL:
        return parse_protocol(str(value))
    # If the rule has a number where the packet has a name (of an interface, for example), or the
    # reverse, the match is later treated as undecidable.
    return (value, value) if isinstance(value, int) else str(value)


def _parse_compound_value(field: Field, value: Mapping[str, Any]) -> Range | str | None:
    if "elem" in value:
        return _parse_value(field, value["elem"]["val"])
    if "prefix" in value:
        return parse_network(f"{value['prefix']['addr']}/{value['prefix']['len']}")
    if "range" in value:
        low, high = (_parse_value(field, bound) for bound in value["range"])
        if isinstance(low, tuple) and isinstance(high, tuple):
            return low[0], high[1]
    return None


def _as_list(value: Any) -> list[Any]:
    return value if isinstance(value, list) else [value]
