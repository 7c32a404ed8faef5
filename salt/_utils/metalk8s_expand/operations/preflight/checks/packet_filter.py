"""Parse nftables and iptables rules into one model, and evaluate them for a given packet.

A condition is true, false or undecidable (None). The evaluation follows both branches of an
undecidable rule, so its result is the set of all possible verdicts.
"""

from __future__ import annotations

import enum
import ipaddress
import json
import shlex
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

# The lowest and the highest value of an address, a port or a protocol number.
Range = tuple[int, int]

PROTOCOLS = {
    "icmp": 1, "igmp": 2, "ipencap": 4, "ipv4": 4, "tcp": 6, "udp": 17, "dccp": 33, "ipv6": 41,
    "gre": 47, "esp": 50, "ah": 51, "icmpv6": 58, "ipv6-icmp": 58, "ospf": 89, "ipip": 94,
    "pim": 103, "vrrp": 112, "sctp": 132, "udplite": 136,
}  # fmt: skip
TCP_FLAGS = frozenset({"fin", "syn", "rst", "psh", "ack", "urg"})
# Kubernetes and its network plugins manage the chains with these prefixes. They exist on a host
# that is being redeployed, and are not part of the operator's firewall. Flannel's chain is
# evaluated like any other, because its few rules accept the traffic of Pods.
CLUSTER_CHAINS = ("KUBE-", "cali-", "CNI-")


class Field(enum.Enum):
    """A property of a packet that rules can match."""

    VERSION = enum.auto()
    PROTOCOL = enum.auto()
    STATE = enum.auto()
    SOURCE = enum.auto()
    DESTINATION = enum.auto()
    SOURCE_PORT = enum.auto()
    DESTINATION_PORT = enum.auto()
    INPUT_INTERFACE = enum.auto()
    OUTPUT_INTERFACE = enum.auto()


class Verdict(enum.Enum):
    """What a rule does with a packet that matches it."""

    ACCEPT = enum.auto()
    DROP = enum.auto()
    RETURN = enum.auto()
    CONTINUE = enum.auto()
    JUMP = enum.auto()
    GOTO = enum.auto()
    # The outcome depends on a userspace program, or on an extension that the parser does not know.
    UNKNOWN = enum.auto()


@dataclass(frozen=True)
class Packet:
    """The packets to test against firewall rules, described by ranges of header values.

    One instance can stand for many similar packets, such as those from any address in a network.
    """

    # The netfilter hooks that the packets pass.
    hooks: tuple[str, ...]
    # None or a missing field is unknown. An empty interface name means that there is none.
    fields: Mapping[Field, Range | str | None]
    tcp_flags: frozenset[str] = frozenset()


@dataclass(frozen=True)
class Undecidable:
    """A condition that only the kernel can evaluate, such as a rate limit or a mark."""

    def test(self, packet: Packet) -> bool | None:
        return None


@dataclass(frozen=True)
class Match:
    """A firewall rule's condition that a packet field has one of the given values.

    A value is a numeric range or a string. A string, such as an interface name, may end with the
    wildcard ``*``.
    """

    field: Field
    # None stands for a value that could not be parsed.
    values: Sequence[Range | str | None]
    negated: bool = False

    def test(self, packet: Packet) -> bool | None:
        actual = packet.fields.get(self.field)
        results = {_match_value(actual, value) for value in self.values}
        if True in results:
            return not self.negated
        if None in results:
            return None
        return self.negated


@dataclass(frozen=True)
class FlagsMatch:
    """A condition that, of the TCP flags in ``mask``, exactly those in ``expected`` are set."""

    mask: frozenset[str]
    expected: frozenset[str]
    negated: bool = False

    def test(self, packet: Packet) -> bool | None:
        return (packet.tcp_flags & self.mask == self.expected) != self.negated


# Its ``test`` returns whether a packet matches, or None if that cannot be decided.
RuleCondition = Match | FlagsMatch | Undecidable


@dataclass(frozen=True)
class Rule:
    """A firewall rule, whose verdict applies to the packets that meet all of its conditions."""

    conditions: Sequence[RuleCondition]
    verdict: Verdict
    # The chain of a jump or goto.
    target: str = ""


@dataclass(frozen=True)
class Chain:
    """A chain of firewall rules, evaluated in order."""

    rules: Sequence[Rule]
    # The netfilter hook of a base chain, such as "input". Empty for other chains.
    hook: str = ""
    policy: Verdict = Verdict.ACCEPT


@dataclass(frozen=True)
class Table:
    """An nftables or iptables table, with its chains by name."""

    # The family and the name as nft prints them, such as "ip filter".
    name: str
    chains: Mapping[str, Chain]
    is_legacy: bool = False
    # False if it is unknown whether packets pass this table, as for the table of a bridge.
    always_applies: bool = True


def trace(table: Table, name: str, packet: Packet) -> set[Verdict]:
    """Return what the base chain ``name`` may do with a packet: ACCEPT, DROP or both."""
    verdicts = set(_Tracer(table, packet).run(name))
    if Verdict.RETURN in verdicts:
        verdicts.remove(Verdict.RETURN)
        verdicts.add(table.chains[name].policy)
    if Verdict.UNKNOWN in verdicts:
        return {Verdict.ACCEPT, Verdict.DROP}
    if not table.always_applies:
        verdicts.add(Verdict.ACCEPT)
    return verdicts


class _Tracer:
    """Follow one packet through the chains of one table, evaluating each chain once."""

    def __init__(self, table: Table, packet: Packet) -> None:
        self._table = table
        self._packet = packet
        self._results: dict[str, set[Verdict]] = {}

    def run(self, name: str) -> set[Verdict]:
        """Return the possible verdicts of the chain ``name``. RETURN means that no rule decided."""
        if name.startswith(CLUSTER_CHAINS):
            return {Verdict.RETURN}
        if name not in self._results:
            # This placeholder stops infinite recursion if chains jump in a loop. It also remains
            # the result for a chain that does not exist.
            self._results[name] = {Verdict.UNKNOWN}
            if name in self._table.chains:
                self._results[name] = self._run_rules(self._table.chains[name].rules)
        return self._results[name]

    def _run_rules(self, rules: Iterable[Rule]) -> set[Verdict]:
        verdicts: set[Verdict] = set()
        for rule in rules:
            results = {condition.test(self._packet) for condition in rule.conditions}
            if False in results:
                continue
            effects = self._apply(rule)
            verdicts |= effects - {Verdict.CONTINUE}
            if None not in results and Verdict.CONTINUE not in effects:
                return verdicts
        return verdicts | {Verdict.RETURN}

    def _apply(self, rule: Rule) -> set[Verdict]:
        if rule.verdict is Verdict.GOTO:
            return self.run(rule.target)
        if rule.verdict is Verdict.JUMP:
            verdicts = self.run(rule.target)
            return {
                Verdict.CONTINUE if verdict is Verdict.RETURN else verdict for verdict in verdicts
            }
        return {rule.verdict}


def _match_value(actual: Range | str | None, value: Range | str | None) -> bool | None:
    """Return None if it cannot be decided, as when ``value`` covers only part of ``actual``."""
    if isinstance(actual, str) and isinstance(value, str):
        return actual.startswith(value[:-1]) if value.endswith("*") else actual == value
    if not isinstance(actual, tuple) or not isinstance(value, tuple):
        return None
    if value[0] <= actual[0] and actual[1] <= value[1]:
        return True
    is_disjoint = actual[1] < value[0] or value[1] < actual[0]
    return False if is_disjoint else None


def parse_network(text: str) -> Range | None:
    """Return the first and last address of a CIDR or single IP as integers, or None if invalid."""
    try:
        network = ipaddress.ip_network(text, strict=False)
    except ValueError:
        return None
    return int(network.network_address), int(network.broadcast_address)


def parse_protocol(text: str) -> Range | None:
    number = int(text) if text.isdecimal() else PROTOCOLS.get(text)
    return None if number is None else (number, number)


# The output of iptables-save

IPTABLES_VERDICTS = {
    "ACCEPT": Verdict.ACCEPT,
    "DROP": Verdict.DROP,
    "REJECT": Verdict.DROP,
    "RETURN": Verdict.RETURN,
}
# These targets log or modify a packet and continue with the next rule.
NON_TERMINATING = frozenset({
    "AUDIT", "CHECKSUM", "CLASSIFY", "CONNMARK", "CONNSECMARK", "CT", "DSCP", "HL", "LOG", "MARK",
    "NFLOG", "NOTRACK", "SECMARK", "SET", "TCPMSS", "TEE", "TOS", "TRACE", "TTL", "ULOG",
})  # fmt: skip
# Loading one of these match modules with -m tests nothing by itself; only its options do.
PLAIN_MODULES = frozenset({"comment", "conntrack", "iprange", "multiport", "state", "tcp", "udp"})
IPTABLES_FIELDS = {
    "-s": Field.SOURCE,
    "-d": Field.DESTINATION,
    "--src-range": Field.SOURCE,
    "--dst-range": Field.DESTINATION,
    "-i": Field.INPUT_INTERFACE,
    "-o": Field.OUTPUT_INTERFACE,
    "-p": Field.PROTOCOL,
    "--state": Field.STATE,
    "--ctstate": Field.STATE,
    "--sport": Field.SOURCE_PORT,
    "--sports": Field.SOURCE_PORT,
    "--dport": Field.DESTINATION_PORT,
    "--dports": Field.DESTINATION_PORT,
}


def parse_iptables(text: str, version: int, is_legacy: bool) -> list[Table]:
    """Parse all tables except ``nat``, which does not filter. Raise ValueError if incomplete."""
    family = "ip" if version == 4 else "ip6"
    tables = []
    name = ""
    lines: list[str] = []
    for line in text.splitlines():
        if not line.strip() or line.startswith("#"):
            continue
        if line.startswith("*"):
            name = line[1:]
            lines = []
        elif not name:
            raise ValueError("a line is outside of any table")
        elif line == "COMMIT":
            if name != "nat":
                tables.append(Table(f"{family} {name}", _parse_iptables_chains(lines), is_legacy))
            name = ""
        else:
            lines.append(line)
    if name:
        raise ValueError("a table is incomplete")
    return tables


def _parse_iptables_chains(lines: Sequence[str]) -> dict[str, Chain]:
    policies = dict(line[1:].split()[:2] for line in lines if line.startswith(":"))
    rules: dict[str, list[Rule]] = {name: [] for name in policies}
    for line in lines:
        if not line.startswith(":"):
            _, name, *words = shlex.split(line)
            rules[name].append(_parse_iptables_rule(words, policies))
    chains = {}
    for name, policy in policies.items():
        if policy == "-":
            chains[name] = Chain(rules[name])
        else:
            chains[name] = Chain(rules[name], name.lower(), IPTABLES_VERDICTS[policy])
    return chains


def _parse_iptables_rule(words: Sequence[str], chains: dict[str, str]) -> Rule:
    conditions: list[RuleCondition] = []
    for option, values, negated in _split_options(words):
        if option in ("-j", "-g"):
            # Any further options belong to the target.
            return Rule(conditions, _parse_iptables_target(option, values[0], chains), values[0])
        is_plain_module = option == "-m" and values[0] in PLAIN_MODULES
        if option != "--comment" and not is_plain_module:
            conditions.append(_parse_iptables_condition(option, values, negated))
    return Rule(conditions, Verdict.CONTINUE)


def _split_options(words: Sequence[str]) -> Iterator[tuple[str, list[str], bool]]:
    """Split a rule: ``! -s 10.0.0.0/8`` gives ``("-s", ["10.0.0.0/8"], True)``."""
    position = 0
    while position < len(words):
        negated = words[position] == "!"
        if negated:
            position += 1
        option = words[position]
        # A comment is free text, so it can look like an option.
        end = position + (2 if option == "--comment" else 1)
        while end < len(words) and words[end] != "!" and not words[end].startswith("-"):
            end += 1
        yield option, list(words[position + 1 : end]), negated
        position = end


def _parse_iptables_target(option: str, target: str, chains: dict[str, str]) -> Verdict:
    if target in chains:
        return Verdict.GOTO if option == "-g" else Verdict.JUMP
    if target in NON_TERMINATING:
        return Verdict.CONTINUE
    return IPTABLES_VERDICTS.get(target, Verdict.UNKNOWN)


def _parse_iptables_condition(option: str, values: Sequence[str], negated: bool) -> RuleCondition:
    if option == "--tcp-flags":
        mask, expected = (TCP_FLAGS.intersection(flags.lower().split(",")) for flags in values)
        return FlagsMatch(mask, expected, negated)
    if option not in IPTABLES_FIELDS:
        return Undecidable()
    field = IPTABLES_FIELDS[option]
    return Match(
        field, [_parse_iptables_value(field, text) for text in values[0].split(",")], negated
    )


def _parse_iptables_value(field: Field, text: str) -> Range | str | None:
    if field in (Field.SOURCE, Field.DESTINATION):
        return _parse_addresses(text)
    if field in (Field.SOURCE_PORT, Field.DESTINATION_PORT):
        return _parse_ports(text)
    if field is Field.PROTOCOL:
        return parse_protocol(text)
    if field is Field.STATE:
        # The states SNAT and DNAT cannot be evaluated: they depend on the Service being addressed.
        return None if text.endswith("NAT") else text.lower()
    return text[:-1] + "*" if text.endswith("+") else text


def _parse_addresses(text: str) -> Range | None:
    first, _, last = text.partition("-")
    low = parse_network(first)
    high = parse_network(last or first)
    return (low[0], high[1]) if low and high else None


def _parse_ports(text: str) -> Range:
    first, _, last = text.partition(":")
    return int(first), int(last or first)


# The output of ``nft --json list ruleset``; see libnftables-json(5)

# The elements of a table's named sets and maps, by name.
Sets = Mapping[str, Sequence[Any]]

NFT_VERDICTS = {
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
NFT_FIELDS = {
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


def parse_nftables(text: str, version: int) -> list[Table]:
    """Parse the tables that can filter packets of IP ``version``, except the cluster's own."""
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
        chains = _parse_nft_chains(objects[family, name])
        tables.append(Table(f"{family} {name}", chains, always_applies=always_applies))
    return tables


def _parse_nft_chains(objects: Sequence[tuple[str, Any]]) -> dict[str, Chain]:
    sets = {body["name"]: body.get("elem", []) for kind, body in objects if kind in ("set", "map")}
    rules: defaultdict[str, list[Rule]] = defaultdict(list)
    for kind, body in objects:
        if kind == "rule":
            rules[body["chain"]].extend(_parse_nft_rule(body["expr"], sets))
    chains = {}
    for kind, body in objects:
        if kind == "chain":
            hook = "" if body.get("type") == "nat" else body.get("hook", "")
            policy = NFT_VERDICTS[body.get("policy", "accept")]
            chain_rules = rules[body["name"]]
            if hook == "ingress":
                chain_rules.insert(0, _make_device_filter(body.get("dev")))
            chains[body["name"]] = Chain(chain_rules, hook, policy)
    return chains


def _make_device_filter(devices: Any) -> Rule:
    """An ingress chain only sees the packets of its devices, so accept all others first."""
    return Rule([Match(Field.INPUT_INTERFACE, _as_list(devices), negated=True)], Verdict.ACCEPT)


def _parse_nft_rule(statements: Sequence[Any], sets: Sets) -> Iterator[Rule]:
    """Yield one Rule, and another for each element of a verdict map."""
    conditions: list[RuleCondition] = []
    fallback = Verdict.CONTINUE
    for statement in statements:
        [(kind, body)] = statement.items()
        if kind in NFT_VERDICTS:
            yield _make_rule(conditions, statement)
            return
        if kind == "match":
            conditions += _parse_match(body["left"], body["op"], body["right"], sets)
        elif kind == "vmap":
            for key, verdict in _list_elements(body["data"], sets):
                matches = _parse_match(body["key"], "==", key, sets)
                yield _make_rule([*conditions, *matches], verdict)
        elif kind == "xt" and body and body["type"] == "target":
            fallback = _parse_iptables_target("-j", body["name"], {})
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
    return Rule(conditions, NFT_VERDICTS[kind], target)


def _parse_match(left: Any, operator: str, right: Any, sets: Sets) -> list[RuleCondition]:
    name = _format_expression(left)
    if name == "tcp flags" or ("&" in left and _format_expression(left["&"][0]) == "tcp flags"):
        return [*_match_header("tcp"), _parse_flags(left, operator, right)]
    conditions = _match_header(name.partition(" ")[0])
    if name not in NFT_FIELDS or operator not in ("==", "!=", "in"):
        return [*conditions, Undecidable()]
    field = NFT_FIELDS[name]
    values = [_parse_nft_value(field, element) for element in _list_elements(right, sets)]
    return [*conditions, Match(field, values, negated=operator == "!=")]


def _format_expression(expression: Mapping[str, Any]) -> str:
    """Return nft's syntax for a packet field, such as "tcp dport", or an empty string."""
    [(kind, body)] = expression.items()
    if kind == "payload":
        return f"{body.get('protocol')} {body.get('field')}"
    return f"{kind} {body['key']}" if kind in ("meta", "ct") else ""


def _match_header(header: str) -> list[RuleCondition]:
    """Return the conditions that a header implies: "tcp dport 22" matches only TCP packets."""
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


def _parse_nft_value(field: Field, value: Any) -> Range | str | None:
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
        return _parse_nft_value(field, value["elem"]["val"])
    if "prefix" in value:
        return parse_network(f"{value['prefix']['addr']}/{value['prefix']['len']}")
    if "range" in value:
        low, high = (_parse_nft_value(field, bound) for bound in value["range"])
        if isinstance(low, tuple) and isinstance(high, tuple):
            return low[0], high[1]
    return None


def _as_list(value: Any) -> list[Any]:
    return value if isinstance(value, list) else [value]
