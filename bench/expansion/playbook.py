"""Baseline: add four nodes with an Ansible playbook, without Salt or safety checks.

Ansible runs on this machine, in the lab's network namespace.
"""

from __future__ import annotations

import os
import resource
import subprocess
import tempfile
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import yaml

from bench import ansible
from bench.expansion.cluster import HERE, IMAGES, SCRIPT_DIRECTORY, read_archive, verify
from bench.expansion.lab import (
    BOOTSTRAP,
    BOOTSTRAP_ADDRESS,
    NAME,
    NODES,
    SSH_KEY,
    Node,
    Run,
    measure_run,
)
from bench.expansion.salt import HOSTS

TIMEOUT_S = 900
# The default ``max_parallel`` of an expansion.
FORKS = 10
CONTROLLER = "controller"


def expand() -> Run:
    """Run the playbook and return its measurements. The CPU time includes that of Ansible."""
    program = ansible.ensure_program("ansible-playbook")
    with tempfile.TemporaryDirectory(prefix="metalk8s-expand-bench-") as directory:
        base = Path(directory)
        config_archive = base / "config.tar"
        config_archive.write_bytes(
            read_archive(BOOTSTRAP, "-C", SCRIPT_DIRECTORY, "node.tar", "master.tar", "SHA256SUMS")
        )
        subprocess.run(["tar", "-C", directory, "-xf", str(config_archive)], check=True)
        sums = parse_checksums((base / "SHA256SUMS").read_text())
        (base / "inventory.yaml").write_text(
            yaml.safe_dump(build_inventory(NODES, directory, sums))
        )
        command = [
            *("nsenter", f"--net=/run/netns/{NAME}", str(program), f"--forks={FORKS}"),
            *("--inventory", str(base / "inventory.yaml"), str(HERE / "playbook.yaml")),
        ]
        with measure_run(*HOSTS) as run:
            before = _read_children_cpu_seconds()
            _run(command, base)
            controller = _read_children_cpu_seconds() - before
        run.cpu_by_host[CONTROLLER] = controller
    verify([node.name for node in NODES])
    return run


def build_inventory(
    nodes: Sequence[Node], config_dir: str, sums: Mapping[str, str]
) -> dict[str, Any]:
    """Return the Ansible inventory with the groups and variables that playbook.yaml uses.

    ``config_dir`` holds the archives from pack-config.sh. ``sums`` has the SHA-256 of each file
    that the nodes download.
    """
    hosts: dict[str, Any] = {BOOTSTRAP: {"ansible_host": BOOTSTRAP_ADDRESS}}
    for node in nodes:
        hosts[node.name] = {
            "ansible_host": node.address,
            "address": node.address,
            "roles": node.roles.split(","),
            "images": list(IMAGES[node.roles]),
        }
    shared = {
        "ansible_user": "root",
        "ansible_ssh_private_key_file": str(SSH_KEY),
        "bootstrap_address": BOOTSTRAP_ADDRESS,
        "config_dir": config_dir,
        "sums": dict(sums),
    }
    groups = {
        "bootstrap": [BOOTSTRAP],
        "nodes": [node.name for node in nodes],
        "control_plane": [node.name for node in nodes if "master" in node.roles],
    }
    children = {name: {"hosts": dict.fromkeys(members)} for name, members in groups.items()}
    return {"all": {"hosts": hosts, "vars": shared, "children": children}}


def parse_checksums(text: str) -> dict[str, str]:
    """Parse the output of ``sha256sum`` into a mapping from file name to digest."""
    pairs = (line.split(maxsplit=1) for line in text.splitlines())
    return {name: digest for digest, name in pairs}


def _read_children_cpu_seconds() -> float:
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    return usage.ru_utime + usage.ru_stime


def _run(command: Sequence[str], base: Path) -> None:
    settings = {
        "HOME": str(base),
        "LC_ALL": "C.UTF-8",
        "ANSIBLE_PIPELINING": "1",
        "ANSIBLE_HOST_KEY_CHECKING": "0",
        "ANSIBLE_PYTHON_INTERPRETER": "/usr/bin/python3",
        "ANSIBLE_SSH_CONTROL_PATH_DIR": str(base / "shared"),
    }
    process = subprocess.run(
        command,
        env={**os.environ, **settings},
        capture_output=True,
        text=True,
        timeout=TIMEOUT_S,
        check=False,
    )
    if process.returncode:
        raise RuntimeError(
            f"the playbook failed: {process.stdout[-4000:]} {process.stderr[-1000:]}"
        )
