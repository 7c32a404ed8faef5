"""Paths and commands can be copied from the output: no line break falls inside them."""

from __future__ import annotations

import ast
import re
from collections.abc import Iterator

import pytest

from metalk8s_expand.platform.console.error_text import render_error
from metalk8s_expand.platform.console.text import (
    MAX_HEIGHT,
    Block,
    build_list_block,
    build_text_block,
    render_text,
)
from metalk8s_expand.platform.hints import format_command
from tests.extension import ROOT

SNAPSHOT = "/var/cache/salt/metalk8s-expand/snapshots/etcd-47c73d87e702b7b4-20261227164821.db"
COPIED = [
    SNAPSHOT,
    "https://192.0.2.1:6443/apis/coordination.k8s.io/v1/namespaces/kube-system/leases/expand",
    "'/mnt/backups of etcd/snapshots of the first cluster/etcd.db'",
    "dnf remove containerd cri-tools kubectl kubelet metalk8s-sosreport runc salt salt-minion",
    """kubectl patch node w-1 --type=merge -p '{"metadata": {"finalizers": null, "a": "b; c"}}'""",
    "ssh -p 22 root@192.0.2.1 'rm /etc/machine-id; systemd-machine-id-setup and the rest'",
    "salt w-1 saltutil.kill_job 20261227164820177255",
    "chown root: /etc/metalk8s/pki/salt-bootstrap /etc/metalk8s/pki/known_hosts",
    "/srv/scality/metalk8s-129.0.0/upgrade.sh --destination-version 129.0.0",
    "xfs_quota report --human-readable /var/lib/containerd /var/lib/kubelet",
    "echo br_netfilter > /etc/modules-load.d/kubernetes.conf && modprobe br_netfilter",
    format_command("add_node", "w-9", address="192.0.2.9", ssh={"user": "a, b", "port": 2222}),
]
# By convention, a command follows a colon and ends at a semicolon or with the message.
SUGGESTED_COMMAND = re.compile(
    r"(?:^|[:;] |\brun )((?:salt|salt-run|salt-key|salt-call|kubectl|ssh|ssh-keygen|systemctl|dnf"
    r"|rpm|journalctl|etcdctl|ip|rm|chmod|getent|curl|sysctl|hostnamectl) .*?)(?=[;,.:] |$)"
)
PROSE = re.compile(
    r" \(| (the|an?|and|or|then|is|are|was|has|on|again|first|shows|needs|requires|refuses|verifies"
    r"|finds|uses|can|cannot|may|does|did|failed|timed|exited)\b"
)


def wrap_everywhere(text: str) -> Iterator[list[str]]:
    """Yield the lines of a message in a paragraph, a list, an error and both sides of a table."""
    for width in (40, 57, 80):
        for blocks in (
            [build_text_block("Warning: ", text)],
            [build_list_block(None, [text])],
            render_error({"message": "it failed", "hint": text}),
            [Block(header=("node", "problem"), rows=(("w-1", text),))],
            [Block(header=("problem", "node"), rows=((text, "w-1"),))],
        ):
            yield render_text(blocks, width).split("\n")


def list_source_messages() -> Iterator[str]:
    """Yield the library's one-line strings, with an example for each interpolated value."""
    for path in (ROOT / "salt" / "_utils").rglob("*.py"):
        nodes = list(ast.walk(ast.parse(path.read_text())))
        skipped = {node.value for node in nodes if isinstance(node, ast.Expr)}
        for node in nodes:
            if node in skipped:
                continue
            if isinstance(node, ast.JoinedStr):
                skipped.update(node.values)
                yield "".join(map(format_example, node.values))
            elif isinstance(node, ast.Constant) and isinstance(node.value, str):
                yield node.value


def format_example(part: ast.expr) -> str:
    if isinstance(part, ast.Constant):
        return str(part.value)
    if "command" in ast.unparse(part):
        return format_command("expand", "worker-1", redeploy=True)
    return "example-1"


@pytest.mark.parametrize("copied", COPIED)
@pytest.mark.parametrize("ending", ["", "; then run the same command again"])
def test_path_or_command_stays_on_one_line(copied: str, ending: str) -> None:
    for lines in wrap_everywhere(f"the host's state is unknown, so use this: {copied}{ending}"):
        assert any(copied in line for line in lines), lines


def test_any_program_is_recognized_after_the_place_to_run_it() -> None:
    command = "tuned-adm profile throughput-performance network-latency virtual-guest"
    for lines in wrap_everywhere(f"run as root on the host: {command}; then reboot it"):
        assert any(command in line for line in lines), lines


def test_no_command_in_the_source_is_split() -> None:
    checked = 0
    split = set()
    for message in set(list_source_messages()):
        if not message.isprintable():
            continue
        for command in SUGGESTED_COMMAND.findall(" ".join(message.split())):
            if PROSE.search(command):
                continue
            checked += 1
            for lines in wrap_everywhere(message):
                if not any(command in line for line in lines):
                    split.add(command)
    assert not split
    assert checked > 100


def test_long_command_has_its_own_line_and_the_rest_is_wrapped() -> None:
    text = (
        "to repeat it: salt-run metalk8s_expand.expand w-1 redeploy=True; if sudo is not installed"
        " on the host, run kubectl get nodes and read what it says about each of them"
    )
    assert render_text([build_text_block(text)], 40).split("\n") == [
        "to repeat it:",
        "  salt-run metalk8s_expand.expand w-1 redeploy=True;",
        "  if sudo is not installed on the host,",
        "  run kubectl get nodes and read what it",
        "  says about each of them",
    ]


@pytest.mark.parametrize("text", ["/x" * 5000, "kubectl " + "x " * 5000])
def test_host_cannot_fill_the_screen_with_one_path_or_command(text: str) -> None:
    rows = Block(rows=((text,),) * 9)
    assert len(render_text([build_list_block(None, [text] * 9), rows])) < MAX_HEIGHT * 80
