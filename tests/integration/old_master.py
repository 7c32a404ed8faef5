"""A bootstrap host with Salt 3002, a cluster, and the archive for old masters.

Salt, etcd, the API server and sshd are real. The deployment of a worker is an orchestration that
starts a real minion for it; its kubelet is simulated.
"""

from __future__ import annotations

import json
import os
import shutil
import signal
import subprocess
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import psutil

from metalk8s_expand.cluster.config.preflight import CHECK_NAMES
from tests import old_salt
from tests.functional import bootstrap_host, metalk8s_tree
from tests.functional.bootstrap_host import ENVIRONMENT, OLD_VERSION, BootstrapHost
from tests.integration import simulated_cluster, sshd
from tests.integration.simulated_cluster import ADDRESSES, BOOTSTRAP, WORKERS, SimulatedCluster
from tests.timing import eventually

SALTENV = f"metalk8s-{OLD_VERSION}"
DECLARATION = "/etc/metalk8s/metalk8s-expand/metalk8s_expand.sls"
SSH_KEY = "/etc/metalk8s/pki/salt-bootstrap"
# The files through which the deployments and the tests talk to each other.
WORK = "/run/deployments"
OPTIONS = {
    "kubernetes.kubeconfig": "/etc/kubernetes/pki/admin.conf",
    "reactor": [
        {
            "metalk8s/expand/add": [
                f"salt://metalk8s/reactor/metalk8s_expand_add.sls?saltenv={SALTENV}"
            ]
        }
    ],
}
BOOTSTRAP_CONFIGURATION = {
    "apiVersion": "metalk8s.scality.com/v1alpha3",
    "kind": "BootstrapConfiguration",
    "networks": {plane: {"cidr": ["192.0.2.0/24"]} for plane in ("controlPlane", "workloadPlane")},
    "ca": {"minion": BOOTSTRAP},
}
# The minions share the host's files, so this is the API proxy of every node.
API_PROXY = f"upstream apiserver {{\n    server {ADDRESSES[BOOTSTRAP]}:6443 weight=1;\n}}\n"
DEPLOYMENT = f"""
Run the highstate:
  salt.function:
    - name: cmd.run
    - tgt: boot
    - arg:
      - sh {WORK}/deploy {{{{ pillar.orchestrate.node_name }}}}
"""
# Records its start, waits while the test holds it, and starts the node's minion. The minion gets
# three attempts, because it sometimes cannot read the key that it has just generated.
DEPLOY_SCRIPT = f"""
set -e
cd {WORK}
echo "$1" >> started
while test -e "hold-$1"; do sleep 0.1; done
if mkdir "$1"; then
    echo "{{master: 127.0.0.1, id: $1, root_dir: $PWD/$1}}" > "$1/minion"
    mkdir "$1/minion.d"
    echo "{{log_level_logfile: info, enable_fqdns_grains: false}}" > "$1/minion.d/test.conf"
    echo "{{grains_cache: true, mine_enabled: false}}" > "$1/minion.d/less-work.conf"
fi
ready="grep -qs 'Minion is ready to receive requests' $1/var/log/salt/minion"
for attempt in 1 2 3; do
    sh -c "$ready" && break
    pkill -KILL --pidfile "$1/var/run/salt-minion.pid" 2>/dev/null || true
    test -s "/etc/salt/pki/master/minions/$1" || rm -f "$1"/etc/salt/pki/minion/minion.p*
    salt-minion --config-dir "$PWD/$1" --daemon </dev/null >>"$1/output" 2>&1 || continue
    timeout 35 sh -c "until $ready; do sleep 0.1; done" || true
done
sh -c "$ready" || {{ tail "$1/output" "$1/var/log/salt/minion" >&2; exit 1; }}
touch "deployed/$1"
"""


@dataclass(frozen=True)
class OldMaster:
    """What an operator can do on the bootstrap host, and what a test can observe there."""

    host: BootstrapHost
    cluster: SimulatedCluster
    ssh: sshd.Server
    # The path of the unpacked archive's installer on the host.
    installer: str

    def declare(self, *names: str) -> None:
        """Write a declaration with these workers. Their host is this machine: it is not checked."""
        host_key = " ".join(Path(f"{self.ssh.host_key}.pub").read_text().split()[:2])
        ssh = {"host": "127.0.0.1", "port": self.ssh.port, "user": "mk-good", "host_key": host_key}
        nodes = {
            name: {"profile": "worker", "address": WORKERS[name], "ssh": ssh} for name in names
        }
        declaration = {"nodes": nodes, "preflight": {"skip": list(CHECK_NAMES)}}
        self.host.path(DECLARATION).write_text(json.dumps({"metalk8s_expand": declaration}))

    def run(self, *arguments: str) -> tuple[int, Any]:
        """Run ``salt-run``; return its exit code and its JSON document."""
        result = self.host.salt_run("--out=json", *arguments)
        try:
            return result.returncode, json.loads(result.stdout)
        except ValueError:
            raise AssertionError(result.stdout + result.stderr) from None

    def command(self, *arguments: str, setsid: Sequence[str] = ()) -> list[str]:
        """Return this machine's command for a ``salt-run`` that prints JSON.

        It leads a session of its own, as under ``kubectl exec``. ``setsid`` has the options for that.
        """
        salt_run = self.host.in_container("salt-run", "--out=json", *arguments)
        return self.host.command("setsid", *setsid, *salt_run)

    @contextmanager
    def expanding(self, name: str, as_job: bool = False) -> Iterator[Expansion]:
        """Start to add a worker, and hold its deployment until ``release`` or the block's end."""
        self.declare(name)
        self.host.path(f"{WORK}/hold-{name}").touch()
        with self.start("metalk8s_expand.expand", as_job=as_job) as expansion:
            try:
                eventually(
                    "the deployment starts", lambda: self.deployments(name) or expansion.has_ended()
                )
                assert not expansion.has_ended(), expansion.finish()
                yield expansion
            finally:
                self.release(name)

    @contextmanager
    def start(self, *arguments: str, as_job: bool = False) -> Iterator[Expansion]:
        """Start ``salt-run`` in the background, in a session of its own.

        With ``as_job``, it is a process group in this session instead, like the job of a shell.
        """
        job = self.host.command(*self.host.in_container("salt-run", "--out=json", *arguments))
        expansion = Expansion(job if as_job else self.command(*arguments), self.host.path(WORK))
        try:
            yield expansion
        finally:
            expansion.kill()

    def release(self, name: str) -> None:
        """Let the held deployment of a worker continue."""
        self.host.path(f"{WORK}/hold-{name}").unlink(missing_ok=True)

    def deployments(self, name: str) -> int:
        """Return how many deployments of a worker have started."""
        return self.host.path(f"{WORK}/started").read_text().split().count(name)

    def is_in_service(self, name: str) -> bool:
        """Return whether a worker is deployed and takes Pods."""
        node = self.cluster.kube.node(name)
        is_deployed = self.host.path(f"{WORK}/deployed/{name}").exists()
        return is_deployed and node is not None and not node["spec"].get("unschedulable")


class Expansion:
    """A ``salt-run`` in the background."""

    def __init__(self, command: list[str], directory: Path) -> None:
        # Files instead of pipes: a Salt job inherits them, and may outlive salt-run.
        self._stdout, self._stderr = directory / "stdout", directory / "stderr"
        for path in (self._stdout, self._stderr):
            path.unlink(missing_ok=True)
        with self._stdout.open("w") as stdout, self._stderr.open("w") as stderr:
            self._process = subprocess.Popen(
                command, stdin=subprocess.DEVNULL, stdout=stdout, stderr=stderr,
                env=ENVIRONMENT,
                preexec_fn=os.setpgrp,  # noqa: PLW1509 - process_group needs Python 3.11
            )  # fmt: skip

    def salt_run(self) -> psutil.Process:
        """Return the process of ``salt-run``, which is the only child of ``nsenter``."""
        [process] = psutil.Process(self._process.pid).children()
        return process

    def interpreters(self) -> list[psutil.Process]:
        """Return the processes of this run that execute the archive's private interpreter."""
        descendants = self.salt_run().children(recursive=True)
        return [process for process in descendants if "/python/bin/python3" in process.exe()]

    def progress(self) -> str:
        """Return what the run has written to standard error so far."""
        return self._stderr.read_text()

    def has_ended(self) -> bool:
        return self._process.poll() is not None

    def finish(self) -> tuple[int, Any]:
        """Wait for the end; return the exit code and the JSON document."""
        code = self._wait()
        try:
            return code, json.loads(self._stdout.read_text())
        except ValueError:
            raise AssertionError(f"{code}: {self._stdout.read_text()}{self.progress()}") from None

    def send_signal(self, number: signal.Signals) -> None:
        """Send a signal to the process group of ``salt-run``, as a terminal or a shell does.

        ``nsenter`` is left out, because it would pass a SIGCONT on at some later time.
        """
        salt_run = self.salt_run()
        group = os.getpgid(salt_run.pid)
        for process in [salt_run, *salt_run.children(recursive=True)]:
            with suppress(ProcessLookupError):
                if os.getpgid(process.pid) == group:
                    os.kill(process.pid, number)

    def kill(self) -> None:
        """Kill ``salt-run`` alone, if it still runs, as the kernel does when memory runs out."""
        if not self.has_ended():
            self.salt_run().kill()
            self._wait()

    def _wait(self) -> int:
        def has_exited():
            # nsenter stops when it notices that its child has, even if the child runs again by now.
            self._process.send_signal(signal.SIGCONT)
            return self.has_ended()

        eventually("salt-run exits", has_exited)
        return self._process.returncode


@contextmanager
def started(archive: Path, programs: dict[str, Path], base: Path) -> Iterator[OldMaster]:
    """Start the host and its cluster, and unpack ``archive`` there without installing it."""
    tree = metalk8s_tree.make(base / "tree")
    (tree / "metalk8s/orchestrate/deploy_node.sls").write_text(DEPLOYMENT)
    salt = old_salt.find_programs()
    with ExitStack() as stack:
        host = stack.enter_context(bootstrap_host.started(tree, salt / "python3.6", salt))
        for path, text in {
            "/etc/salt/master.d/99-test.conf": json.dumps(OPTIONS),
            "/etc/metalk8s/bootstrap.yaml": json.dumps(BOOTSTRAP_CONFIGURATION),
            "/var/lib/metalk8s/apiserver-proxy.conf": API_PROXY,
            f"{WORK}/started": "",
            f"{WORK}/deploy": DEPLOY_SCRIPT,
        }.items():
            host.path(path).parent.mkdir(parents=True, exist_ok=True)
            host.path(path).write_text(text)
        deployed = host.path(f"{WORK}/deployed")
        deployed.mkdir()
        stack.enter_context(host.network())
        cluster = stack.enter_context(
            simulated_cluster.started(
                programs, base, OLD_VERSION, lambda: [path.name for path in deployed.iterdir()]
            )
        )
        cluster.copy_credentials(host.path("/etc/kubernetes/pki"))
        ssh = sshd.Server()
        stack.callback(ssh.stop)
        host.path(SSH_KEY).parent.mkdir()
        shutil.copy(ssh.key, host.path(SSH_KEY))
        shutil.copy(archive, host.path("/root/archive.tar.gz"))
        listing = host.run("tar", "xvf", "/root/archive.tar.gz", "-C", "/root").stdout
        yield OldMaster(host, cluster, ssh, f"/root/{listing.partition('/')[0]}/install")
