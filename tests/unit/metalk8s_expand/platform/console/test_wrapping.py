"""Paths and commands can be copied from the output: no line break falls inside them."""

from __future__ import annotations

import json
from collections.abc import Iterator

import pytest

from metalk8s_expand.platform.console.messages import render_error
from metalk8s_expand.platform.console.text import (
    MAX_HEIGHT,
    Block,
    build_list_block,
    build_text_block,
    render_text,
)
from metalk8s_expand.platform.errors import DeployError, InvalidField
from metalk8s_expand.platform.messages import Command, Hint, build_command, describe_node
from metalk8s_expand.runs.reports.render import render_report
from metalk8s_expand.runs.reports.report import NodeReport, Report

SNAPSHOT = "/var/cache/salt/metalk8s-expand/snapshots/etcd-47c73d87e702b7b4-20261227164821.db"
PATHS = [
    SNAPSHOT,
    "https://192.0.2.1:6443/apis/coordination.k8s.io/v1/namespaces/kube-system/leases/expand",
    "'/mnt/backups of etcd/snapshots of the first cluster/etcd.db'",
]
COMMANDS = [
    "tuned-adm profile throughput-performance and then the network-latency",
    "dnf remove containerd cri-tools kubectl kubelet metalk8s-sosreport runc salt salt-minion",
    """kubectl patch node w-1 --type=merge -p '{"metadata": {"finalizers": null, "a": "b; c"}}'""",
    "ssh -p 22 root@192.0.2.1 'rm /etc/machine-id; systemd-machine-id-setup and the rest'",
    "salt w-1 saltutil.kill_job 20261227164820177255",
    "chown root: /etc/metalk8s/pki/salt-bootstrap /etc/metalk8s/pki/known_hosts",
    "/srv/scality/metalk8s-129.0.0/upgrade.sh --destination-version 129.0.0",
    "xfs_quota report --human-readable /var/lib/containerd /var/lib/kubelet",
    "echo br_netfilter > /etc/modules-load.d/kubernetes.conf && modprobe br_netfilter",
    build_command("add_node", "w-9", address="192.0.2.9", ssh={"user": "a, b", "port": 2222}).text,
]


def render_stored_report(node: NodeReport, *notes: Hint) -> list[Block]:
    problems = tuple(describe_node("node-drift", "w-1", note) for note in notes)
    report = Report("20260101000000", (node,), 0.0, 1.0, ok=False, notes=problems)
    return render_report(json.loads(json.dumps(report.as_dict())))


def wrap_everywhere(text: Hint) -> Iterator[list[str]]:
    """Yield the lines of a message in a paragraph, a list, an error, a report and a table."""
    error = DeployError("it failed", node="w-1", hint=text)
    plain_error = DeployError("it failed").as_dict()
    similar = [describe_node("node-drift", name, text) for name in ("w-1", "w-2")]
    invalid = InvalidField("port", 0, "is invalid", text)
    for width in (40, 57, 80):
        for blocks in (
            [build_text_block("Warning: ", text)],
            [build_list_block(None, [text])],
            render_error(error),
            render_error(DeployError("it failed", log=text)),
            render_error(DeployError("it failed", problems=[error.as_problem])),
            render_error(DeployError("it failed", problems=similar)),
            render_error(DeployError("it failed", problems=[invalid])),
            render_stored_report(NodeReport("w-1"), text),
            render_stored_report(NodeReport("w-1", error=error.as_dict())),
            render_stored_report(NodeReport("w-1", error=plain_error, state=text)),
            render_stored_report(NodeReport("w-1", error=plain_error, undone=(text,))),
            [Block(header=("node", "problem"), rows=(("w-1", text),))],
            [Block(header=("problem", "node"), rows=((text, "w-1"),))],
        ):
            yield render_text(blocks, width).split("\n")


@pytest.mark.parametrize("copied", [*PATHS, *map(Command, COMMANDS)], ids=str)
@pytest.mark.parametrize("ending", ["", "; then run the same command again"])
@pytest.mark.heavy
def test_path_or_command_stays_on_one_line(copied: str | Command, ending: str) -> None:
    for lines in wrap_everywhere(
        Hint("the host's state is unknown, so use this: ", copied, ending)
    ):
        assert any(str(copied) in line for line in lines), lines


def test_prose_that_resembles_a_command_is_wrapped() -> None:
    text = "on the host: kubectl logs stopped working after several kubelet restarts"
    assert max(map(len, render_text([build_text_block(text)], 40).split("\n"))) <= 40


def test_long_command_has_its_own_line_and_the_rest_is_wrapped() -> None:
    text = Hint(
        "to repeat it: ",
        build_command("expand", "w-1", redeploy=True),
        "; if sudo is not installed on the host, run ",
        Command("kubectl get nodes"),
        " and read what it says about each of them",
    )
    assert render_text([build_text_block(text)], 40).split("\n") == [
        "to repeat it:",
        "  salt-run metalk8s_expand.expand w-1 redeploy=True;",
        "  if sudo is not installed on the host,",
        "  run kubectl get nodes and read what it",
        "  says about each of them",
    ]


@pytest.mark.parametrize(
    "text", ["/x" * 5000, Command("kubectl" + " x" * 5000)], ids=["path", "command"]
)
def test_host_cannot_fill_the_screen_with_one_path_or_command(text: str | Command) -> None:
    rows = Block(rows=((text,),) * 9)
    assert len(render_text([build_list_block(None, [text] * 9), rows])) < MAX_HEIGHT * 80
