"""Represent nftables and iptables rules in one model, and evaluate them for a given packet.

A condition is true, false or undecidable (None). The evaluation follows both branches of an
undecidable rule, so its result is the set of all possible verdicts.
"""

from __future__ import annotations

import enum
import ipaddress
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass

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
    """Return what the base chain ``name`` may do with a packet: ACCEPT, DROP or both.

    The set contains both verdicts if the outcome cannot be determined from the rules.
    """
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
    """Return whether a packet's field matches a rule's value, or None if that cannot be decided.

    Numbers, such as addresses and ports, are given as (lowest, highest) ranges. The result is None
    if either argument is None, if one is a range and the other a string, or if ``value`` covers
    only part of the range ``actual``.
    """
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
    """Convert an IP protocol's name or number to a range of one value: "tcp" gives (6, 6).

    Returns None if the name is unknown.
    """
    number = int(text) if text.isdecimal() else PROTOCOLS.get(text)
    return None if number is None else (number, number)
