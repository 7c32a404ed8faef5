"""Firewall configurations with their expected results, and the rules that hosts report for them.

``firewalls.json`` holds the output of the real nft and iptables for each case. After changing a
case, record it again as root, with both programs installed::

    PYTHONPATH=salt/_utils python -m tests.unit.metalk8s_expand.operations.preflight.checks.firewalls

The node is 10.200.0.11 on host0, the API server is 10.200.0.10, and Pods are in 10.233.0.0/16.
"""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path

from metalk8s_expand.platform.remote import host_facts
from metalk8s_expand.platform.ssh.client import parse_response

RECORDING = Path(__file__).with_suffix(".json")
OPEN, BLOCKED, UNKNOWN = "open", "error", "unknown"
ESTABLISHED = "-m conntrack --ctstate RELATED,ESTABLISHED -j ACCEPT"
FORWARD_DROP = "-P FORWARD DROP"
INPUT_DROP = f"-P INPUT DROP; -A INPUT -i lo -j ACCEPT; -A INPUT {ESTABLISHED}"
PORTS = "-p tcp -m multiport --dports 6443,10000:11000"

# Arguments of iptables, separated by semicolons. Each case runs with both backends.
IPTABLES = {
    "forward policy": (BLOCKED, FORWARD_DROP),
    "forward, other interface": (BLOCKED, f"{FORWARD_DROP}; -A FORWARD -i tun0 -j ACCEPT"),
    "forward, other source": (BLOCKED, f"{FORWARD_DROP}; -A FORWARD -s 192.0.2.0/24 -j ACCEPT"),
    "forward, established only": (BLOCKED, f"{FORWARD_DROP}; -A FORWARD {ESTABLISHED}"),
    "forward, new only": (BLOCKED, f"{FORWARD_DROP}; -A FORWARD -m state --state NEW -j ACCEPT"),
    "forward, TCP only": (BLOCKED, f"{FORWARD_DROP}; -A FORWARD -p tcp -j ACCEPT"),
    "forward, outbound only": (BLOCKED, f"{FORWARD_DROP}; -A FORWARD -i cni0 -j ACCEPT; -A FORWARD {ESTABLISHED}"),
    "forward, both directions": (OPEN, f"{FORWARD_DROP}; -A FORWARD -i cni+ -j ACCEPT; -A FORWARD -o cni0 -j ACCEPT"),
    "forward, Pod network": (OPEN, f"{FORWARD_DROP}; -A FORWARD -s 10.233.0.0/16 -j ACCEPT"),
    "forward, part of Pod network": (UNKNOWN, f"{FORWARD_DROP}; -A FORWARD -s 10.233.1.0/24 -j ACCEPT"),
    "forward, negated interface": (OPEN, f"{FORWARD_DROP}; -A FORWARD ! -i tun0 -j ACCEPT"),
    "forward, mark": (UNKNOWN, f"{FORWARD_DROP}; -A FORWARD -m mark --mark 1 -j ACCEPT"),
    "forward, conditional jump": (BLOCKED, f"{FORWARD_DROP}; -N VPN; -A VPN -j ACCEPT; -A FORWARD -i tun0 -j VPN"),
    "forward, jump": (OPEN, f"{FORWARD_DROP}; -N ALL; -A ALL -j ACCEPT; -A FORWARD -j ALL"),
    "forward, early return": (BLOCKED, f"{FORWARD_DROP}; -N U; -A U -j RETURN; -A U -j ACCEPT; -A FORWARD -j U"),
    "forward, goto": (BLOCKED, f"{FORWARD_DROP}; -N U; -A FORWARD -g U; -A FORWARD -j ACCEPT"),
    "forward, final reject": (BLOCKED, "-A FORWARD -i tun0 -j ACCEPT; -A FORWARD -j REJECT"),
    "forward, accept after drop": (BLOCKED, "-A FORWARD -j DROP; -A FORWARD -j ACCEPT"),
    "forward, drop in user chain": (BLOCKED, "-N U; -A U -j LOG; -A U -j DROP; -A FORWARD -j U"),
    "forward, misleading comment": (BLOCKED, f"{FORWARD_DROP}; -A FORWARD -m comment --comment '-j ACCEPT'"),
    "forward, hardening": (OPEN, "-A FORWARD -m state --state INVALID -j DROP; -A FORWARD -p tcp --tcp-flags ALL NONE -j DROP"),
    "forward, mangle table": (BLOCKED, "-t mangle -A FORWARD -j DROP"),
    "forward, kube-proxy": (OPEN, "-N KUBE-FIREWALL; -A KUBE-FIREWALL -m mark --mark 1 -j DROP; -A FORWARD -j KUBE-FIREWALL"),
    "input policy": (BLOCKED, INPUT_DROP),
    "input, ports": (OPEN, f"{INPUT_DROP}; -A INPUT {PORTS} --syn -j ACCEPT"),
    "input, one port": (BLOCKED, f"{INPUT_DROP}; -A INPUT -p tcp --dport 10250 -j ACCEPT"),
    "input, other interface": (BLOCKED, f"{INPUT_DROP}; -A INPUT -i tun0 {PORTS} -j ACCEPT"),
    "input, other source": (BLOCKED, f"{INPUT_DROP}; -A INPUT -s 192.0.2.0/24 -j ACCEPT"),
    "input, cluster source": (OPEN, f"{INPUT_DROP}; -A INPUT -s 10.200.0.0/24 -j ACCEPT"),
    "input, source range": (OPEN, f"{INPUT_DROP}; -A INPUT -m iprange --src-range 10.200.0.2-10.200.0.20 -j ACCEPT"),
    "input, rate limit": (UNKNOWN, f"{INPUT_DROP}; -A INPUT -m limit --limit 1/min -j ACCEPT"),
    "input, dropped port": (BLOCKED, "-A INPUT -p tcp --dport 10250 -j DROP"),
    "input, other port dropped": (OPEN, "-A INPUT -p tcp --dport 22 -m limit --limit 1/min -j DROP"),
    "input, raw table": (BLOCKED, "-t raw -A PREROUTING -p tcp --dport 10250 -j DROP"),
    "output, replies dropped": (BLOCKED, "-A OUTPUT -p tcp --sport 10250 -j DROP"),
}  # fmt: skip


def chain(hook: str, rules: str, family: str = "inet", declarations: str = "") -> str:
    base = f"chain base {{ type filter hook {hook} priority 0; {rules}; }}"
    return f"nft 'table {family} site {{ {declarations} {base}; }}'"


CLOSED = "policy drop; ct state vmap { invalid : drop, established : accept, related : accept }"
PORT_SET = "set ports { type inet_service; flags interval; elements = { 6443, 10000-11000 }; };"
ADMINS = "set admins { type ipv4_addr; elements = { 192.0.2.7 }; };"
CASES = {
    "no rules": (OPEN, "true"),
    "nft: forward, other interface": (BLOCKED, chain("forward", "policy drop; iifname tun0 accept")),
    "nft: forward, interface set": (OPEN, chain("forward", "policy drop; iifname { host0, cni0 } accept")),
    "nft: forward, Pod network": (OPEN, chain("forward", "policy drop; ip daddr 10.0.0.0/8 counter accept")),
    "nft: forward, IPv6 only": (BLOCKED, chain("forward", "policy drop; ip6 saddr != fd00::/8 accept")),
    "nft: forward, mark": (UNKNOWN, chain("forward", "policy drop; meta mark 1 accept")),
    "nft: forward, logged drop": (BLOCKED, chain("forward", 'log prefix "accept" drop')),
    "nft: forward, two tables": (BLOCKED, f"{chain('forward', 'accept')}; {chain('forward', 'drop', 'ip')}"),
    "nft: input, named set": (OPEN, chain("input", f"{CLOSED}; tcp dport @ports accept", declarations=PORT_SET)),
    "nft: input, negated set": (BLOCKED, chain("input", f"{CLOSED}; tcp dport != @ports accept", declarations=PORT_SET)),
    "nft: input, other sources": (BLOCKED, chain("input", f"{CLOSED}; ip saddr @admins accept", declarations=ADMINS)),
    "nft: input, UDP only": (BLOCKED, chain("input", f"{CLOSED}; udp dport {{ 6443, 10250 }} accept")),
    "nft: input, verdict map": (BLOCKED, chain("input", "tcp dport vmap { 22 : accept, 10250 : drop }")),
    "nft: input, jump by map": (OPEN, chain("input", f"{CLOSED}; iifname vmap {{ host0 : jump lan }}", declarations="chain lan { accept; };")),
    "nft: input, flags": (OPEN, chain("input", "tcp flags & (fin|syn) == fin|syn drop; tcp flags & (fin|syn|rst|ack) != syn ct state new drop")),
    "nft: input, reject IPv6": (OPEN, chain("input", "meta nfproto ipv6 reject")),
    "nft: input, reject": (BLOCKED, chain("input", "iif lo accept; reject")),
    "nft: input, concatenation": (UNKNOWN, chain("input", f"{CLOSED}; ip saddr . tcp dport {{ 192.0.2.7 . 22 }} accept")),
    "nft: prerouting": (BLOCKED, chain("prerouting", "ip saddr 10.233.0.0/16 drop")),
    "ip6tables on an IPv4 node": (OPEN, "ip6tables-nft -P FORWARD DROP; ip6tables-legacy -P INPUT DROP"),
    "legacy drops what nft accepts": (BLOCKED, "iptables-nft -A FORWARD -j ACCEPT; iptables-legacy -P FORWARD DROP"),
    "IPv6: ip6tables-nft": (BLOCKED, "ip6tables-nft -P FORWARD DROP; ip6tables-nft -A FORWARD -i tun0 -j ACCEPT"),
    "IPv6: ip6tables-legacy": (BLOCKED, "ip6tables-legacy -A INPUT -p tcp --dport 10250 -j REJECT"),
    "IPv6: Pod network": (OPEN, "ip6tables-nft -A FORWARD -s fd00:233::/48 -j ACCEPT; ip6tables-nft -A FORWARD -j REJECT"),
    "IPv6: iptables": (OPEN, "iptables-nft -P FORWARD DROP; iptables-legacy -P INPUT DROP"),
}  # fmt: skip
for program in ("iptables-nft", "iptables-legacy"):
    for title, (result, arguments) in IPTABLES.items():
        commands = [f"{program} {item}" for item in arguments.split("; ")]
        CASES[f"{program}: {title}"] = (result, "; ".join(commands))


def record() -> None:
    """Apply each case in a network namespace of its own, and save what the host script reports."""
    lines = []
    for name, (_, setup) in CASES.items():
        request = json.dumps({"filters": 6 if name.startswith("IPv6") else 4})
        probe = [sys.executable, "-I", host_facts.__file__, request]
        command = ["unshare", "--net", "sh", "-ec", f'{setup}; exec "$@"', "sh", *probe]
        output = subprocess.run(command, stdout=subprocess.PIPE, text=True, timeout=60, check=True)
        filters = parse_response(output.stdout, host_facts.MARK)["filters"]
        lines.append(f"{json.dumps(name)}: {json.dumps(filters)}")
    RECORDING.write_text("{\n" + ",\n".join(lines) + "\n}\n", encoding="utf-8")


if __name__ == "__main__":
    record()
