"""Time ``check_ssh`` on hundreds of hosts, compared with xargs and ssh, Ansible, and salt-ssh.

SSH is real, but one local sshd simulates all hosts. All tools use the same hosts and SSH options.
xargs and Ansible also run the same remote command as ``check_ssh``; salt-ssh runs ``test.ping``.
"""

from __future__ import annotations

import os
import shlex
import subprocess
import sys
from collections.abc import Iterator, Sequence
from pathlib import Path

import yaml

from bench import ansible
from bench.rows import ComparisonRow, time_alternately, time_call
from bench.sshd import SimulatedHosts, simulate_hosts
from metalk8s_expand.operations.preflight.ssh import build_script, check_ssh
from metalk8s_expand.platform.errors import UnreachableError
from metalk8s_expand.platform.ssh.client import SshClient
from metalk8s_expand.platform.ssh.target import Target

HOST_COUNT = 500
UNRESPONSIVE_HOST_COUNT = 50
# The number of hosts in the comparison with salt-ssh.
SALT_SSH_HOST_COUNT = 100
PARALLELISM = 32
# All hosts run on the few CPUs of this machine, so the deadline must allow for all of them.
DEADLINE_S = 60.0
ROUNDS = 2


def run_benchmarks() -> Iterator[ComparisonRow]:
    """Yield the seconds that ``check_ssh`` takes, compared with each baseline.

    The tools run alternately, so that machine load affects them equally. The last row checks that
    unresponsive hosts do not delay the result much beyond the timeout for a single host.
    """
    program = ansible.ensure_program("ansible")
    with simulate_hosts() as hosts:
        targets = hosts.targets(HOST_COUNT)
        ours, xargs_s, ansible_s = time_alternately(
            ROUNDS,
            lambda: _check_reachable_hosts(targets),
            lambda: _run_xargs(targets),
            lambda: _run_ansible_raw(program, hosts, targets),
        )
        label = f"check_ssh of {HOST_COUNT} hosts"
        yield ComparisonRow(label, ours, f"xargs -P{PARALLELISM} ssh, same command", xargs_s, 1.15)
        yield ComparisonRow(
            label,
            ours,
            f"{ansible.PACKAGE} -m raw -f {PARALLELISM}, same command",
            ansible_s,
            1.7,
            is_speedup=True,
        )
        salt_ssh_targets = targets[:SALT_SSH_HOST_COUNT]
        # Deploy the thin archive before the timing starts.
        _run_salt_ssh(hosts, salt_ssh_targets[:1])
        check_ssh_s, salt_ssh_s = time_alternately(
            1,
            lambda: _check_reachable_hosts(salt_ssh_targets),
            lambda: _run_salt_ssh(hosts, salt_ssh_targets),
        )
        yield ComparisonRow(
            f"check_ssh of {SALT_SSH_HOST_COUNT} hosts",
            check_ssh_s,
            "salt-ssh test.ping, with its thin archive already deployed",
            salt_ssh_s,
            10,
            is_speedup=True,
        )
        seconds = time_call(
            lambda: _check_with_unresponsive_hosts(
                hosts.targets(HOST_COUNT, UNRESPONSIVE_HOST_COUNT)
            )
        )
        yield ComparisonRow(
            f"check_ssh of {HOST_COUNT} hosts, {UNRESPONSIVE_HOST_COUNT} of them unresponsive",
            seconds,
            "the timeout for one host",
            DEADLINE_S,
            1.2,
        )


def _check_reachable_hosts(targets: Sequence[Target]) -> None:
    results = check_ssh(SshClient(), targets, DEADLINE_S, PARALLELISM)
    failures = [result for result in results.values() if not isinstance(result, dict)]
    if failures:
        raise RuntimeError(f"{len(failures)} hosts failed the check: {failures[0]}")


def _check_with_unresponsive_hosts(targets: Sequence[Target]) -> None:
    """Run ``check_ssh``, and verify that the expected number of hosts time out."""
    results = check_ssh(SshClient(), targets, DEADLINE_S, PARALLELISM).values()
    timed_out = [
        result
        for result in results
        if isinstance(result, UnreachableError) and result.cause == "banner-time-out"
    ]
    reachable = [result for result in results if isinstance(result, dict)]
    if (len(reachable), len(timed_out)) != (
        HOST_COUNT - UNRESPONSIVE_HOST_COUNT,
        UNRESPONSIVE_HOST_COUNT,
    ):
        raise RuntimeError(f"{len(reachable)} hosts are reachable and {len(timed_out)} timed out")


def _build_remote_command() -> str:
    """Return the shell command that ``check_ssh`` runs on each host."""
    return shlex.join(["/bin/sh", "-c", build_script(False, "0123456789abcdef")])


def _run_xargs(targets: Sequence[Target]) -> None:
    """Run the command of ``check_ssh`` on all targets, with parallel ssh processes."""
    # setsid gives every ssh its own session, as check_ssh does: the kernel may schedule by session.
    arguments = [
        "setsid",
        *targets[0].build_ssh_command(connect_timeout=DEADLINE_S),
        "--",
        "{}",
        _build_remote_command(),
    ]
    addresses = "\n".join(target.host for target in targets)
    output = _run(["xargs", f"-P{PARALLELISM}", "-I{}", *arguments], addresses)
    _ensure_all_responded("xargs", output.count("end ["), targets)


def _run_ansible_raw(program: Path, hosts: SimulatedHosts, targets: Sequence[Target]) -> None:
    """Run the command of ``check_ssh`` on all targets, with Ansible's raw module."""
    inventory = hosts.base / "inventory"
    options = shlex.join(part for option in targets[0].options for part in ("-o", option))
    common = (
        f"ansible_port={hosts.port} ansible_user={targets[0].user}"
        f" ansible_ssh_private_key_file={hosts.key}"
    )
    lines = [f"{target.name} ansible_host={target.host}" for target in targets]
    inventory.write_text(
        "\n".join(
            [
                "[all]",
                *lines,
                "[all:vars]",
                *common.split(),
                f"ansible_ssh_common_args={options}",
                "",
            ]
        )
    )
    arguments = [
        "all",
        "-i",
        str(inventory),
        "-m",
        "raw",
        "-f",
        str(PARALLELISM),
        "-a",
        _build_remote_command(),
    ]
    control_sockets = hosts.base / "shared"
    home = {"HOME": str(hosts.base / "home"), "ANSIBLE_SSH_CONTROL_PATH_DIR": str(control_sockets)}
    output = _run([str(program), *arguments], "", {**os.environ, **home, "LC_ALL": "C.UTF-8"})
    _ensure_all_responded("ansible", output.count("end ["), targets)
    # Ansible leaves its connections open for a minute, and the next run would reuse them.
    for path in control_sockets.glob("*"):
        subprocess.run(
            ["ssh", "-O", "exit", "-o", f"ControlPath={path}", "none"],
            capture_output=True,
            check=False,
            timeout=10,
        )


def _run_salt_ssh(hosts: SimulatedHosts, targets: Sequence[Target]) -> None:
    """Run ``salt-ssh test.ping`` on all targets, with a temporary roster and configuration.

    All hosts share one directory for Salt's thin archive, so only the first call deploys it.
    """
    root = hosts.base / "salt"
    root.mkdir(exist_ok=True)
    entries = {
        target.name: {
            "host": target.host,
            "port": target.port,
            "user": target.user,
            "priv": target.key_path,
            "thin_dir": str(hosts.base / "thin"),
            "ssh_options": list(target.options),
        }
        for target in targets
    }
    (root / "roster").write_text(yaml.safe_dump(entries))
    (root / "master").write_text(
        yaml.safe_dump({"root_dir": str(root), "cachedir": str(root / "cache")})
    )
    program = str(Path(sys.executable).parent / "salt-ssh")
    salt_options = [
        "-c",
        str(root),
        "--roster-file",
        str(root / "roster"),
        "--max-procs",
        str(PARALLELISM),
    ]
    output = _run([program, *salt_options, "*", "test.ping"])
    _ensure_all_responded("salt-ssh", output.count("True"), targets)


def _run(
    arguments: Sequence[str], data: str = "", environment: dict[str, str] | None = None
) -> str:
    process = subprocess.run(
        arguments,
        input=data,
        capture_output=True,
        text=True,
        env=environment,
        check=False,
        timeout=1800,
    )
    if process.returncode:
        raise RuntimeError(
            f"{arguments[0]} exited with {process.returncode}: {process.stdout[-500:]}"
            f" {process.stderr[-1000:]}"
        )
    return process.stdout


def _ensure_all_responded(label: str, response_count: int, targets: Sequence[Target]) -> None:
    if response_count != len(targets):
        raise RuntimeError(f"{label}: {response_count} of {len(targets)} hosts responded")
