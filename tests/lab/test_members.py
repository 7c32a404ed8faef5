"""Replace the etcd member of cp-2 with the two commands that the errors suggest, on real nodes.

Each test breaks the member in a different way.
"""

from __future__ import annotations

import json
import re
import shlex
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

import pytest

from tests.lab.hosts import PILLAR, get, is_true, kubectl, lab, on, run_successfully, runner, until
from tests.lab.members import MEMBERS, voters
from tests.lab.snapshots import changes
from tests.lab.standalone import expanded

# A run waits for minutes before it considers a member broken.
pytestmark = [pytest.mark.full, changes(expanded)]

NODE, ADDRESS, OTHER_ADDRESS = "cp-2", "10.200.0.12", "10.200.0.112"
MANIFEST, NETWORK = "/etc/kubernetes/manifests/etcd.yaml", "/etc/systemd/network/10-host0.network"
FUNCTION = "metalk8s_expand"
COMMANDS = re.compile(r"salt-run metalk8s_expand\.(remove_node cp-2|expand cp-2)")


@contextmanager
def without_etcd() -> Iterator[None]:
    """Stop the etcd of the node, and start it again."""
    on(NODE, "mv", MANIFEST, "/root/etcd.yaml")
    until("etcd has stopped", lambda: not on(NODE, "ss", "-Hltn", "sport = :2380").stdout.strip())
    yield
    on(NODE, "mv", "/root/etcd.yaml", MANIFEST)


def refused(*words: str, options: tuple[str, ...] = ()) -> str:
    """Check that ``expand`` rejects the node with these words, and return its output."""
    code, report, process = runner("expand", NODE, *options)
    output = json.dumps(report) + process.stderr
    assert code, output[-4000:]
    assert all(word in output for word in words), output[-4000:]
    return output


def replaced(text: str) -> list[str]:
    """Run the commands that an error suggests, in order. Return the notes of their reports."""
    commands = list(dict.fromkeys(COMMANDS.findall(text)))
    assert commands == [f"remove_node {NODE}", f"expand {NODE}"], text[-4000:]
    notes = []
    for command in commands:
        code, report, process = runner(*shlex.split(command))
        assert code == 0, json.dumps(report, indent=1)[-4000:] + process.stderr[-2000:]
        notes += report["notes"]
    assert voters() == MEMBERS
    assert is_true(get("node", NODE), "Ready")
    return notes


def panics() -> bool:
    """Return whether the node's etcd has exited with the exit code of a panic."""
    pod = get("pod", f"etcd-{NODE}", "--namespace=kube-system")
    [container] = pod["status"].get("containerStatuses") or [{}]
    terminated = (container.get("lastState") or {}).get("terminated") or {}
    return bool(terminated.get("exitCode") == 2 and "waiting" in container["state"])


def test_member_that_was_rolled_back_is_replaced() -> None:
    """The data is older than what the member has acknowledged, as after the rollback of a VM."""
    data = "/var/lib/etcd"
    with without_etcd():
        on(NODE, "cp", "--archive", f"{data}/member", f"{data}/old")
    until(
        "the member is back", lambda: is_true(get("pod", f"etcd-{NODE}", "-nkube-system"), "Ready")
    )
    for number in range(20):
        kubectl("create", "configmap", f"write-{number}")
    with without_etcd():
        on(NODE, "sh", "-ec", f"rm -r {data}/member; mv {data}/old {data}/member")
    until("etcd panics", panics)
    replaced(refused("panics at each start"))


def test_member_whose_disk_is_not_mounted_is_replaced_on_request() -> None:
    with without_etcd():
        on(NODE, "umount", "/var/lib/etcd")
    before = voters()
    error_output = refused("is not mounted: the data may be on that disk")
    assert voters() == before == MEMBERS
    assert any("/var/lib/etcd is not mounted" in note for note in replaced(error_output))


def replace_member() -> None:
    run_successfully("remove_node", NODE)
    run_successfully("expand", NODE)


def readdress(old: str, new: str) -> None:
    """Give the host and its declaration another address."""
    swap = ("sed", "--in-place", f"s/{re.escape(old)}\\b/{new}/")
    on(NODE, *swap, NETWORK)
    restart = "networkctl reload; networkctl reconfigure host0; systemctl restart kubelet"
    on(NODE, "sh", "-ec", restart)
    on("bootstrap", *swap, PILLAR, "/etc/metalk8s/pki/known_hosts")


def test_data_on_old_disk_is_rejected_and_readdressed_host_gets_a_new_member() -> None:
    """Restarting the host remounts a disk with the data of its previous member."""
    with without_etcd():
        on(NODE, "umount", "/var/lib/etcd")
    replace_member()
    lab("stop", NODE)
    lab("start", NODE)
    until("the kubelet runs", lambda: on(NODE, "pgrep", "kubelet", check=False).returncode == 0)
    refused("has the data of another etcd member", options=("redeploy=True",))
    readdress(ADDRESS, OTHER_ADDRESS)
    replaced(refused(f"is not at {OTHER_ADDRESS}, the declared address"))


def test_interrupted_removal_is_undone_by_expand() -> None:
    """The host gets its first address again, while its old member is being removed."""
    readdress(ADDRESS, OTHER_ADDRESS)
    replace_member()
    readdress(OTHER_ADDRESS, ADDRESS)
    # A host reset stops the kubelet first. Once the reset finishes, the Node is deleted within a
    # second.
    kubelet = ("systemctl", "is-active", "--quiet", "kubelet")
    with ThreadPoolExecutor(1) as pool:
        removal = pool.submit(
            on, "bootstrap", "salt-run", f"{FUNCTION}.remove_node", NODE, check=False
        )
        until("the reset begins", lambda: on(NODE, *kubelet, check=False).returncode, 300)
        on("bootstrap", "pkill", "--signal=KILL", "--full", f"{FUNCTION}[.]remove_node")
        removal.result()
    assert NODE not in voters()
    # Wait as the error message advises: a Node that is Ready at another address may be a different
    # host.
    until("the Node is not Ready", lambda: not is_true(get("node", NODE), "Ready"))
    code, report, process = runner("expand", NODE, "wait_s=120")
    assert code == 0, json.dumps(report, indent=1)[-4000:] + process.stderr[-2000:]
    assert voters() == MEMBERS
