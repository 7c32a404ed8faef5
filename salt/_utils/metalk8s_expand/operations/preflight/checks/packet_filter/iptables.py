"""Parse the output of ``iptables-save`` and ``ip6tables-save``."""

from __future__ import annotations

import shlex
from collections.abc import Iterator, Sequence

from metalk8s_expand.operations.preflight.checks.packet_filter.rules import (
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

VERDICTS = {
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
FIELDS = {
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


def parse_tables(text: str, version: int, is_legacy: bool) -> list[Table]:
    """Parse the output of ``iptables-save`` into tables, except ``nat``, which does not filter.

    ``version`` is the IP version, 4 or 6. ``is_legacy`` says that the text comes from
    iptables-legacy rather than iptables-nft. Raises ValueError if the text is incomplete.
    """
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
                tables.append(Table(f"{family} {name}", _parse_chains(lines), is_legacy))
            name = ""
        else:
            lines.append(line)
    if name:
        raise ValueError("a table is incomplete")
    return tables


def _parse_chains(lines: Sequence[str]) -> dict[str, Chain]:
    policies = dict(line[1:].split()[:2] for line in lines if line.startswith(":"))
    rules: dict[str, list[Rule]] = {name: [] for name in policies}
    for line in lines:
        if not line.startswith(":"):
            _, name, *words = shlex.split(line)
            rules[name].append(_parse_rule(words, policies))
    chains = {}
    for name, policy in policies.items():
        if policy == "-":
            chains[name] = Chain(rules[name])
        else:
            chains[name] = Chain(rules[name], name.lower(), VERDICTS[policy])
    return chains


def _parse_rule(words: Sequence[str], chains: dict[str, str]) -> Rule:
    conditions: list[RuleCondition] = []
    for option, values, negated in _split_options(words):
        if option in ("-j", "-g"):
            # Any further options belong to the target.
            return Rule(conditions, _parse_target(option, values[0], chains), values[0])
        is_plain_module = option == "-m" and values[0] in PLAIN_MODULES
        if option != "--comment" and not is_plain_module:
            conditions.append(_parse_condition(option, values, negated))
    return Rule(conditions, Verdict.CONTINUE)


def _split_options(words: Sequence[str]) -> Iterator[tuple[str, list[str], bool]]:
    """Split the arguments of an iptables rule into (option, values, is negated) tuples.

    For example, ``! -s 10.0.0.0/8`` gives ``("-s", ["10.0.0.0/8"], True)``.
    """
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


def _parse_target(option: str, target: str, chains: dict[str, str]) -> Verdict:
    if target in chains:
        return Verdict.GOTO if option == "-g" else Verdict.JUMP
    if target in NON_TERMINATING:
        return Verdict.CONTINUE
    return VERDICTS.get(target, Verdict.UNKNOWN)


def _parse_condition(option: str, values: Sequence[str], negated: bool) -> RuleCondition:
    if option == "--tcp-flags":
        mask, expected = (TCP_FLAGS.intersection(flags.lower().split(",")) for flags in values)
        return FlagsMatch(mask, expected, negated)
    if option not in FIELDS:
        return Undecidable()
    field = FIELDS[option]
    return Match(field, [_parse_value(field, text) for text in values[0].split(",")], negated)


def _parse_value(field: Field, text: str) -> Range | str | None:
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
