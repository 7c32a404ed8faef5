"""A remedy follows the cause, and its command does what it promises."""

from __future__ import annotations

import subprocess
from pathlib import Path

import pytest

from metalk8s_expand.operations.preflight.checks.context import CheckContext
from tests.advice import extract_command
from tests.unit.metalk8s_expand.operations.preflight.checks.hosts import (
    FAULTS,
    KUBELET,
    NAME,
    directory_with,
    host,
    metalk8s,
    other,
    run_checks,
)

RHEL_8 = {"system": {"id": "rhel", "version": "8.10"}}


def find_remedy(*hosts: CheckContext) -> str:
    [finding] = [finding for finding in run_checks(*hosts) if finding.node == NAME]
    return finding.hint.text


def follow(remedy: str, root: Path) -> None:
    """Run the remedy's command on the files below ``root``."""
    command = extract_command(remedy)
    for directory in ("/etc/", "/var/lib/", "/usr/lib/"):
        command = command.replace(f" {directory}", f" {root}{directory}")
    subprocess.run(["sh", "-ec", command], check=True)


def write(root: Path, name: str, text: str) -> Path:
    path = root / name
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text)
    return path


def test_findings_list_their_commands() -> None:
    findings = [finding for *_, faulty in FAULTS for finding in run_checks(faulty)]
    with_command = [finding.as_dict() for finding in findings if ": " in str(finding.hint)]
    assert len(with_command) > 20
    assert [data["code"] for data in with_command if not data["commands"]] == []


def test_every_command_is_valid_shell_and_says_where_to_run_it() -> None:
    remedies = {find_remedy(faulty) for *_, faulty in FAULTS}
    with_command = [remedy for remedy in remedies if ": " in remedy and "salt-run" not in remedy]
    assert len(with_command) > 20
    for remedy in with_command:
        assert remedy.partition(": ")[0].endswith(("the host", "there", "on it")), remedy
    script = "\n".join(map(extract_command, with_command))
    subprocess.run(["sh", "-n"], input=script, text=True, check=True)


@pytest.mark.parametrize(
    ("faulty", "words"),
    [
        (host({"swap": True, "swap_at_boot": True}), "swapoff --all && sed "),
        (host({"swap": True}), "swapoff --all && systemctl mask swap.target"),
        (host({"packages": ["docker.io", "kubelet"]}), ": apt-get purge docker.io kubelet"),
        (metalk8s({"packages": ["docker-ce"]}), ": dnf remove docker-ce"),
        (host({"python": [3, 6, 8], **RHEL_8}), "dnf install python39"),
        (host({"python": [3, 8, 0]}), "run Python 3.9 or newer"),
        (host({"time": 900.0, **RHEL_8}), "restart chronyd"),
        (host({"time": 900.0}), "timedatectl set-ntp true"),
        (host({"route": "no route to the network"}), ": ip route add 10.96.0.0/12 dev host0"),
        (host({"ports": [6443, 10250]}), "'sport = :6443 or sport = :10250'"),
        (host(directory_with(KUBELET, mount="/k", free_mb=4000)), "free 1000 MB in /k"),
        (host(directory_with(KUBELET, mount="/k", free_inodes=7)), "in /k to free inodes"),
        (host(directory_with(KUBELET, free_inodes=7)), "in / to free inodes"),
        (host({"connections|10.200.0.10:4505": "no answer"}), "allow TCP 4505 and 4506"),
        (host({"connections|10.200.0.10:8080": "connection refused"}), "10.200.0.10:8080 is running"),
        (host({"connections|10.200.0.10:6443": "no route to the network"}), "add a route to 10.200.0.10"),
        (host({"leftovers": ["/var/lib/kubelet/pods"]}), "reboot it to unmount all volumes, and only then"),
    ],
)  # fmt: skip
def test_remedy_follows_the_cause(faulty: CheckContext, words: str) -> None:
    assert words in find_remedy(faulty)


def test_master_is_suspected_if_the_new_hosts_agree_on_the_time() -> None:
    ahead = {"time": 1100.0}
    remedy = find_remedy(host(ahead, others={"cp-2": other(12, ahead)}))
    assert "check the bootstrap node's clock first" in remedy


def test_machine_id_is_new_each_time(tmp_path: Path) -> None:
    machine_id = write(tmp_path, "etc/machine-id", "b" * 32)
    copy = write(tmp_path, "var/lib/dbus/machine-id", "b" * 32)
    seen = {"b" * 32}
    for _ in range(2):
        follow(find_remedy(host({"machine_id": "b" * 32})), tmp_path)
        seen.add(machine_id.read_text().removesuffix("\n"))
    assert [len(bytes.fromhex(text)) for text in seen] == [16, 16, 16]
    assert not copy.exists()


def test_only_swap_entries_are_commented_out(tmp_path: Path) -> None:
    kept = (
        "UUID=1 / xfs defaults 0 0 # no swap here\n/dev/b /swap ext4 defaults 0 0\n# a b swap c\n"
    )
    swap = "/dev/mapper/rl-swap\tnone\tswap defaults 0 0\n"
    fstab = write(tmp_path, "etc/fstab", kept + swap)
    follow(find_remedy(host({"swap_at_boot": True})), tmp_path)
    assert fstab.read_text() == f"{kept}#{swap}"


def test_sysctl_is_disabled_behind_a_symlink_and_outside_of_a_package(tmp_path: Path) -> None:
    text = "net/ipv4/ip_forward=0\nnet.ipv4.ip_forward_use_pmtu = 0\n"
    packaged = write(tmp_path, "usr/lib/sysctl.d/99-a.conf", text)
    linked = write(tmp_path, "etc/sysctl.conf", text)
    (tmp_path / "etc/sysctl.d").mkdir()
    (tmp_path / "etc/sysctl.d/99-sysctl.conf").symlink_to(linked)
    paths = ("/usr/lib/sysctl.d/99-a.conf", "/etc/sysctl.d/99-sysctl.conf")
    faulty = host({"sysctl_files": [[path, "net.ipv4.ip_forward", "0"] for path in paths]})

    follow(find_remedy(faulty), tmp_path)

    assert linked.read_text() == (tmp_path / "etc/sysctl.d/99-a.conf").read_text() == f"#{text}"
    assert packaged.read_text() == text


def test_leftovers_are_kept_and_the_old_master_is_forgotten(tmp_path: Path) -> None:
    write(tmp_path, "etc/kubernetes/manifests/etcd.yaml", "")
    write(tmp_path, "etc/salt/pki/minion/minion_master.pub", "")
    paths = ["/etc/kubernetes/manifests", "/etc/salt/pki/minion/minion.pem"]

    follow(find_remedy(host({"leftovers": paths})), tmp_path)

    assert list((tmp_path / "etc/kubernetes/manifests").iterdir()) == []
    assert not (tmp_path / "etc/salt/pki/minion").exists()
    assert (tmp_path / "var/lib/old-cluster/manifests/etcd.yaml").exists()
