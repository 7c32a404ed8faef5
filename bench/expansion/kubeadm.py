"""Baseline: add nodes with ``kubeadm join``, to a cluster that kubeadm created on the lab's hosts.

Only the join is timed. The hosts are prepared beforehand with containerd, the images, the kubelet
and kubeadm, and the control-plane host also with the CA keys.
"""

from __future__ import annotations

import sys
from pathlib import Path

from bench.expansion.cluster import (
    HERE,
    IMAGES,
    SCRIPT_DIRECTORY,
    install_executable,
    read_archive,
    unpack_archive,
    verify,
)
from bench.expansion.lab import (
    BOOTSTRAP,
    BOOTSTRAP_ADDRESS,
    NODES_BY_NAME,
    ROOT,
    Run,
    measure_run,
    run_lab,
    run_on,
    succeeds,
    wait_until,
)

SNAPSHOT = "kubeadm"
JOINING_HOSTS = ("cp-1", "worker-1")
SHARED_PKI_FILES = (
    "ca.crt",
    "ca.key",
    "sa.key",
    "sa.pub",
    "front-proxy-ca.crt",
    "front-proxy-ca.key",
)
SHARED_ETCD_PKI_FILES = ("etcd/ca.crt", "etcd/ca.key")
TIMEOUT_S = 600
API_PORT = 6443


def create_cluster() -> None:
    """Rebuild the bootstrap node as a kubeadm cluster, and prepare two more hosts to join it.

    The lab must be in the state that ``cluster.create_lab`` leaves. The result is saved as a second
    lab snapshot.
    """
    program, version = _build_kubeadm()
    config_archive = read_archive(
        BOOTSTRAP, "-C", SCRIPT_DIRECTORY, "master.tar", "SHA256SUMS", "host.sh"
    )
    run_lab("reset", BOOTSTRAP)
    serve = "exec systemd-run --quiet python3 -m http.server 8080 --directory /srv/artifacts"
    run_on(BOOTSTRAP, "sh", "-c", serve)
    for name in (BOOTSTRAP, *JOINING_HOSTS):
        address = NODES_BY_NAME[name].address if name in NODES_BY_NAME else BOOTSTRAP_ADDRESS
        unpack_archive(name, config_archive, SCRIPT_DIRECTORY)
        run_on(name, "tar", "-C", "/", "-xf", f"{SCRIPT_DIRECTORY}/master.tar")
        install_executable(name, program.read_bytes(), "/usr/local/bin/kubeadm")
        for script in ("kubeadm.sh", "kubeadm-init.sh"):
            install_executable(name, (HERE / script).read_bytes(), f"{SCRIPT_DIRECTORY}/{script}")
        command = (
            "bash",
            f"{SCRIPT_DIRECTORY}/kubeadm.sh",
            name,
            address,
            BOOTSTRAP_ADDRESS,
            *IMAGES["master,etcd"],
        )
        run_on(name, *command, timeout=TIMEOUT_S)
    init = ("bash", f"{SCRIPT_DIRECTORY}/kubeadm-init.sh", BOOTSTRAP, BOOTSTRAP_ADDRESS, version)
    run_on(BOOTSTRAP, *init, timeout=TIMEOUT_S)
    keys = read_archive(
        BOOTSTRAP, "-C", "/etc/kubernetes/pki", *SHARED_PKI_FILES, *SHARED_ETCD_PKI_FILES
    )
    unpack_archive("cp-1", keys, "/etc/kubernetes/pki")
    run_lab("snapshot", SNAPSHOT)


def restore() -> None:
    """Roll the lab back to the one-node kubeadm cluster, and wait until its hosts are ready."""
    run_lab("rollback", SNAPSHOT, "--start", BOOTSTRAP, *JOINING_HOSTS)
    wait_until("the API", lambda: succeeds(BOOTSTRAP, "kubectl", "get", "--raw", "/readyz"))
    wait = ("kubectl", "wait", "--for=condition=Ready", "node", BOOTSTRAP, "--timeout=60s")
    wait_until("the first node", lambda: succeeds(BOOTSTRAP, *wait))
    for name in JOINING_HOSTS:
        wait_until(f"containerd of {name}", lambda name=name: succeeds(name, "ctr", "version"))  # type: ignore[misc]


def join(name: str) -> Run:
    """Measure ``kubeadm join`` on a prepared host, until the node is Ready and verified.

    For a control-plane node, a client also writes to the Kubernetes API throughout, to measure
    downtime.
    """
    create = ("kubeadm", "token", "create", "--print-join-command")
    command = [*run_on(BOOTSTRAP, *create).split(), "--ignore-preflight-errors=all"]
    port = 0
    if "master" in NODES_BY_NAME[name].roles:
        address = NODES_BY_NAME[name].address
        command += ["--control-plane", f"--apiserver-advertise-address={address}"]
        port = API_PORT
    with measure_run(BOOTSTRAP, name, port=port) as run:
        run_on(name, *command, timeout=TIMEOUT_S)
        wait = ("kubectl", "wait", "--for=condition=Ready", f"node/{name}", "--timeout=120s")
        run_on(BOOTSTRAP, *wait, timeout=150)
        verify([name])
    return run


def _build_kubeadm() -> tuple[Path, str]:
    """Build kubeadm at the lab's Kubernetes version. Return its path and that version."""
    sys.path.insert(0, str(ROOT / "lab"))
    from metalk8s_lab import settings
    from metalk8s_lab.builders import binaries

    programs = binaries.collect(settings.from_environment(), ["kubeadm"])
    return programs["kubeadm"], settings.KUBERNETES_VERSION
