"""Run the remedies of the checks in a shell."""

from __future__ import annotations

import subprocess
from pathlib import Path

from metalk8s_expand.operations.preflight.checks.context import CheckContext
from tests.advice import extract_command
from tests.unit.metalk8s_expand.operations.preflight.checks.hosts import (
    FAULTS,
    host,
    run_checks,
    write,
)


def find_remedy(faulty: CheckContext) -> str:
    [finding] = run_checks(faulty)
    return finding.hint.text


def follow(remedy: str, root: Path) -> None:
    """Run the remedy's command on the files below ``root``."""
    command = extract_command(remedy)
    for directory in ("/etc/", "/var/lib/", "/usr/lib/"):
        command = command.replace(f" {directory}", f" {root}{directory}")
    subprocess.run(["sh", "-ec", command], check=True)


def test_every_command_is_valid_shell_and_says_where_to_run_it() -> None:
    remedies = {find_remedy(faulty) for *_, faulty in FAULTS}
    with_command = [remedy for remedy in remedies if ": " in remedy and "salt-run" not in remedy]
    assert len(with_command) > 20
    for remedy in with_command:
        assert remedy.partition(": ")[0].endswith(("the host", "there", "on it")), remedy
    script = "\n".join(map(extract_command, with_command))
    subprocess.run(["sh", "-n"], input=script, text=True, check=True)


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
