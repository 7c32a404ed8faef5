"""Join hosts with kubeadm, in a cluster that kubeadm created on the same hosts.

A host is prepared when it has everything but its membership: containerd, images, kubelet, kubeadm,
and for a control-plane node the CA keys.
"""

from __future__ import annotations

import sys
from pathlib import Path

from bench.expansion.cluster import DIRECTORY, HERE, IMAGES, install, read, unpack, verify
from bench.expansion.lab import (
    ADDRESS,
    BOOTSTRAP,
    NODES_BY_NAME,
    ROOT,
    Run,
    lab,
    measure_run,
    on,
    succeeds,
    wait_until,
)

SNAPSHOT = "kubeadm"
JOINED = ("cp-1", "worker-1")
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


def make() -> None:
    """Rebuild the bootstrap node as a kubeadm cluster, and prepare two more hosts.

    The result is saved as a lab snapshot. The lab must be at its fresh snapshot.
    """
    program, version = _build_kubeadm()
    kit = read(BOOTSTRAP, "-C", DIRECTORY, "master.tar", "SHA256SUMS", "host.sh")
    lab("reset", BOOTSTRAP)
    serve = "exec systemd-run --quiet python3 -m http.server 8080 --directory /srv/artifacts"
    on(BOOTSTRAP, "sh", "-c", serve)
    for name in (BOOTSTRAP, *JOINED):
        address = NODES_BY_NAME[name].address if name in NODES_BY_NAME else ADDRESS
        unpack(name, kit, DIRECTORY)
        on(name, "tar", "-C", "/", "-xf", f"{DIRECTORY}/master.tar")
        install(name, program.read_bytes(), "/usr/local/bin/kubeadm")
        for script in ("kubeadm.sh", "kubeadm-init.sh"):
            install(name, (HERE / script).read_bytes(), f"{DIRECTORY}/{script}")
        command = (
            "bash",
            f"{DIRECTORY}/kubeadm.sh",
            name,
            address,
            ADDRESS,
            *IMAGES["master,etcd"],
        )
        on(name, *command, timeout=TIMEOUT_S)
    init = ("bash", f"{DIRECTORY}/kubeadm-init.sh", BOOTSTRAP, ADDRESS, version)
    on(BOOTSTRAP, *init, timeout=TIMEOUT_S)
    keys = read(BOOTSTRAP, "-C", "/etc/kubernetes/pki", *SHARED_PKI_FILES, *SHARED_ETCD_PKI_FILES)
    unpack("cp-1", keys, "/etc/kubernetes/pki")
    lab("snapshot", SNAPSHOT)


def restore() -> None:
    """Restore the one-node cluster and the prepared hosts."""
    lab("rollback", SNAPSHOT, "--start", BOOTSTRAP, *JOINED)
    wait_until("the API", lambda: succeeds(BOOTSTRAP, "kubectl", "get", "--raw", "/readyz"))
    wait = ("kubectl", "wait", "--for=condition=Ready", "node", BOOTSTRAP, "--timeout=60s")
    wait_until("the first node", lambda: succeeds(BOOTSTRAP, *wait))
    for name in JOINED:
        wait_until(f"containerd of {name}", lambda name=name: succeeds(name, "ctr", "version"))  # type: ignore[misc]


def join(name: str) -> Run:
    """Join a prepared host and wait until the Node is Ready and its member votes."""
    create = ("kubeadm", "token", "create", "--print-join-command")
    command = [*on(BOOTSTRAP, *create).split(), "--ignore-preflight-errors=all"]
    port = 0
    if "master" in NODES_BY_NAME[name].roles:
        address = NODES_BY_NAME[name].address
        command += ["--control-plane", f"--apiserver-advertise-address={address}"]
        port = API_PORT
    with measure_run(BOOTSTRAP, name, port=port) as run:
        on(name, *command, timeout=TIMEOUT_S)
        wait = ("kubectl", "wait", "--for=condition=Ready", f"node/{name}", "--timeout=120s")
        on(BOOTSTRAP, *wait, timeout=150)
        verify([name])
    return run


def _build_kubeadm() -> tuple[Path, str]:
    """Return kubeadm and its version, which is that of the lab's other programs."""
    sys.path.insert(0, str(ROOT / "lab"))
    from metalk8s_lab import settings
    from metalk8s_lab.builders import binaries

    programs = binaries.collect(settings.from_environment(), ["kubeadm"])
    return programs["kubeadm"], settings.KUBERNETES_VERSION
