"""Simulate a MetalK8s bootstrap host, with a real Salt master and minion at their real paths.

The host has its own mount, PID and network namespaces, and an overlay over this machine's files.
This file also runs inside it. Invoked as ``crictl`` or ``kubectl``, it imitates that command.
Otherwise it acts as the kubelet, which restarts the master and salt-api whenever they exit.
"""

from __future__ import annotations

import contextlib
import ctypes
import json
import os
import shutil
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

VERSION, NEXT = "134.0.0", "134.1.0"
# The last MetalK8s with Salt 3002.
OLD_VERSION = "133.0.0"
STATE = Path("/run/kubelet-of-test")
CLONE_NEWNET = 0x40000000
CONFIGURATION = """
interface: 127.0.0.1
auto_accept: true
timeout: 20
worker_threads: 3
no_host_keys: true
log_level: error
enable_fqdns_grains: false
grains_cache: true
rest_cherrypy: {host: 127.0.0.1, port: 4507, disable_ssl: true}
netapi_enable_clients: [runner, runner_async]
sharedsecret: password-of-the-test
external_auth: {sharedsecret: {admin: ['@runner', '@jobs']}}
"""
# The host has no DNS, so the grain fqdns would log an error for each address.
MINION_CONFIGURATION = """
master: 127.0.0.1
id: boot
log_level: error
enable_fqdns_grains: false
grains_cache: true
"""
# The container of salt-api has a read-only /etc/salt and /var/run/salt, and no other mount.
API_CONTAINER = """
for path in /var/cache/salt /etc/metalk8s /srv/scality; do mount -t tmpfs none $path; done
mount --bind -o ro /etc/salt /etc/salt
exec salt-api
"""
API_CLIENT = """
import sys, urllib.request
headers = {"Content-Type": "application/json", "Accept": "application/json"}
request = urllib.request.Request("http://127.0.0.1:4507/run", sys.argv[1].encode(), headers)
print(urllib.request.urlopen(request, timeout=120).read().decode())
"""
TIMEOUT_S = 300
ENVIRONMENT = {"PATH": "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"}


class BootstrapHost:
    """A running bootstrap host. Paths are those of the host."""

    def __init__(self, pid: int) -> None:
        self._pid = pid

    def path(self, path: str) -> Path:
        """Return the path through which this process can access a file on the host."""
        return Path(f"/proc/{self._pid}/root{path}")

    def run(self, *argv: str, timeout: float = 300) -> subprocess.CompletedProcess[str]:
        """Run a program on the host."""
        return subprocess.run(
            [*self._enter(), *argv],
            capture_output=True,
            text=True,
            timeout=timeout,
            check=False,
            env=ENVIRONMENT,
        )

    def start(self, *argv: str) -> subprocess.Popen[str]:
        """Start a program on the host."""
        return subprocess.Popen(
            [*self._enter(), *argv], text=True, stdout=subprocess.DEVNULL, env=ENVIRONMENT
        )

    def salt_run(self, *arguments: str) -> subprocess.CompletedProcess[str]:
        """Run a runner function in the master's container."""
        return self.run(*self.in_container("salt-run", "--log-level=quiet", *arguments))

    def in_container(self, *argv: str) -> list[str]:
        """Return the host's command that runs a program in the master's container."""
        container = self.run("crictl", "ps", "--quiet").stdout.strip()
        return ["crictl", "exec", container, *argv]

    def command(self, *argv: str) -> list[str]:
        """Return this machine's command that runs a program on the host."""
        return [*self._enter(), *argv]

    def restart_master(self) -> None:
        """Stop the master's container and wait until a new one has replaced it."""
        before = self.run("crictl", "ps").stdout.strip()
        self.run("crictl", "stop", before)
        deadline = time.monotonic() + TIMEOUT_S
        while self.run("crictl", "ps").stdout.strip() in ("", before):
            assert time.monotonic() < deadline, "the Salt master does not start again"
            time.sleep(0.5)

    @contextlib.contextmanager
    def network(self) -> Iterator[None]:
        """Move this thread into the host's network, with the threads and programs it starts."""
        with Path("/proc/thread-self/ns/net").open() as own:
            with Path(f"/proc/{self._pid}/ns/net").open() as of_host:
                _join_network(of_host.fileno())
            try:
                yield
            finally:
                _join_network(own.fileno())

    def call_api(self, **low: object) -> Any:
        """Send one command to salt-api and return its result. Wait while salt-api starts."""
        login = {"eauth": "sharedsecret", "username": "admin", "password": "password-of-the-test"}
        deadline = time.monotonic() + TIMEOUT_S
        while True:
            result = self.run(sys.executable, "-c", API_CLIENT, json.dumps({**login, **low}))
            if "Connection refused" not in result.stderr or time.monotonic() > deadline:
                break
            time.sleep(0.5)
        assert result.returncode == 0, result.stderr
        return json.loads(result.stdout)["return"][0]

    def _enter(self) -> list[str]:
        target = f"--target={self._pid}"
        return ["nsenter", target, "--mount", "--pid", "--net", "--root", "env", "--chdir=/"]


@contextlib.contextmanager
def started(
    tree: Path,
    platform_python: Path | None = None,
    old_salt: Path | None = None,
    runs_salt: bool = True,
) -> Iterator[BootstrapHost]:
    """Start a host whose saltenv ``metalk8s-134.0.0`` serves a copy of ``tree``.

    ``platform_python`` stands in for Rocky 8's /usr/libexec/platform-python. ``old_salt`` is the
    directory of the programs of Salt 3002. The host then runs those, and its saltenv is
    ``metalk8s-133.0.0``. Without ``runs_salt``, it has the master's container but no daemon.
    """
    version = OLD_VERSION if old_salt else VERSION
    programs = old_salt or Path(sys.executable).parent
    arguments = [str(tree), str(platform_python or ""), version, str(programs)]
    command = ["unshare", "--mount", "--pid", "--net", "--fork", "--kill-child", "--mount-proc"]
    process = subprocess.Popen(
        [*command, sys.executable, __file__, "host" if runs_salt else "idle", *arguments],
        text=True,
        # When this process exits, the pipe closes and the host shuts down.
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
    )
    try:
        assert process.stdout is not None
        assert process.stdout.readline() == "ready\n"
        children = Path(f"/proc/{process.pid}/task/{process.pid}/children").read_text()
        yield BootstrapHost(int(children.split()[0]))
    finally:
        process.kill()
        process.wait(30)


def _join_network(descriptor: int) -> None:
    # os.setns needs Python 3.12.
    if ctypes.CDLL(None, use_errno=True).setns(descriptor, CLONE_NEWNET):
        raise OSError(ctypes.get_errno(), "cannot enter the network namespace")


def _set_up(tree: Path, platform_python: str, version: str, programs: str) -> None:
    """Mount the overlay, add the files of a MetalK8s bootstrap host, and chroot into it."""
    _call("mount", "--make-rprivate", "/")
    _call("mount", "-t", "tmpfs", "none", "/mnt")
    for name in ("upper", "work", "root"):
        Path("/mnt", name).mkdir()
    _call("mount", "-t", "overlay", "none", "/mnt/root",
          "-o", "lowerdir=/,upperdir=/mnt/upper,workdir=/mnt/work")  # fmt: skip
    root = Path("/mnt/root")
    for name in ("proc", "dev", "sys"):
        _call("mount", "--rbind", f"/{name}", str(root / name))
    of_salt = ("etc/salt", "var/cache/salt", "var/log/salt", "var/run/salt")
    for name in (*of_salt, "etc/metalk8s", "srv/scality"):
        shutil.rmtree(root / name, ignore_errors=True)
        (root / name).mkdir(parents=True)
    for mounted in (version, NEXT):
        shutil.copytree(tree, root / f"srv/scality/metalk8s-{mounted}/salt")
        (root / f"srv/scality/metalk8s-{mounted}/pillar").mkdir()
    for name in ("etc/salt/master.d", "etc/kubernetes/manifests"):
        (root / name).mkdir(parents=True, exist_ok=True)
    (root / "etc/metalk8s/bootstrap.yaml").write_text("kind: BootstrapConfiguration\n")
    (root / "etc/kubernetes/manifests/salt-master.yaml").write_text(
        f"metadata:\n  labels:\n    metalk8s.scality.com/version: '{version}'\n"
    )
    (root / "etc/salt/master.d/99-metalk8s.conf").write_text(CONFIGURATION)
    (root / "etc/salt/master.d/99-metalk8s-roots.conf").write_text(roots(version))
    (root / "etc/salt/minion").write_text(MINION_CONFIGURATION)
    program = Path(__file__).read_text()
    for name in ("crictl", "kubectl"):
        path = root / "usr/local/bin" / name
        path.unlink(missing_ok=True)
        path.write_text(f"#!{sys.executable} -IS\n{program}")
        path.chmod(0o755)
    if platform_python:
        path = root / "usr/libexec/platform-python"
        path.parent.mkdir(exist_ok=True)
        path.unlink(missing_ok=True)
        path.symlink_to(platform_python)
    _call("ip", "link", "set", "lo", "up")
    os.chroot(root)
    os.chdir("/")
    STATE.mkdir(parents=True, exist_ok=True)
    (STATE / "version").write_text(version)
    (STATE / "programs").write_text(programs)


def roots(*versions: str) -> str:
    """Return MetalK8s's 99-metalk8s-roots.conf for the archives of these versions."""
    trees = {f"metalk8s-{version}": f"/srv/scality/metalk8s-{version}" for version in versions}
    return json.dumps(
        {
            "file_roots": {name: [f"{path}/salt"] for name, path in trees.items()},
            "pillar_roots": {name: [f"{path}/pillar"] for name, path in trees.items()},
        }
    )


def _run_kubelet() -> None:
    """Run a minion, salt-api and the master, and restart the last two whenever they exit."""
    threading.Thread(target=lambda: (sys.stdin.read(), os._exit(0)), daemon=True).start()
    threading.Thread(target=_keep_api_running, daemon=True).start()
    number = 0
    minion = None
    print("ready", flush=True)
    while True:
        number += 1
        master = _start_salt("salt-master")
        (STATE / "pid").write_text(str(master.pid))
        (STATE / "container").write_text(f"c{number}")
        minion = minion or _start_salt("salt-minion")
        master.wait()
        (STATE / "container").unlink(missing_ok=True)
        # Commands that run in the container die with it.
        for path in STATE.glob("exec-*"):
            with contextlib.suppress(ProcessLookupError):
                os.kill(int(path.name.removeprefix("exec-")), signal.SIGKILL)
            path.unlink()


def _keep_api_running() -> None:
    command = ["unshare", "--mount", "sh", "-ec", API_CONTAINER]
    while True:
        api = subprocess.Popen(
            command, env=_environment(), stdin=subprocess.DEVNULL, start_new_session=True
        )
        (STATE / "api").write_text(f"api-{api.pid}")
        api.wait()


def _control_api(argv: list[str]) -> int:
    if argv[0] == "stop":
        os.killpg(int(argv[-1].removeprefix("api-")), signal.SIGKILL)
    else:
        print((STATE / "api").read_text())
    return 0


def _start_salt(name: str) -> subprocess.Popen[bytes]:
    return subprocess.Popen([_programs() / name], env=_environment(), stdin=subprocess.DEVNULL)


def _programs() -> Path:
    """Return the directory of Salt's programs."""
    return Path((STATE / "programs").read_text())


def _environment() -> dict[str, str]:
    # MetalK8s's image sets a UTF-8 locale too. Without one, Python 3.6 uses ASCII.
    return {"PATH": f"{_programs()}:{os.environ['PATH']}", "HOME": "/root", "LC_ALL": "C.UTF-8"}


def _crictl(argv: list[str]) -> int:
    container = STATE / "container"
    running_id = container.read_text() if container.exists() else ""
    if argv[0] in ("ps", "inspect"):
        spec = {"process": {"env": [f"{name}={value}" for name, value in _environment().items()]}}
        process = {"info": {"pid": int((STATE / "pid").read_text()), "runtimeSpec": spec}}
        if running_id:
            print(running_id if argv[0] == "ps" else json.dumps(process))
        return 0
    if argv[0] == "exec":
        if argv[1] != running_id:
            print(f"crictl: container {argv[1]} is not running", file=sys.stderr)
            return 1
        (STATE / f"exec-{os.getpid()}").touch()
        os.execvpe(argv[2], argv[2:], _environment())
    if argv[0] == "stop":
        if argv[-1] != running_id:
            return 1
        os.kill(int((STATE / "pid").read_text()), signal.SIGTERM)
        deadline = time.monotonic() + TIMEOUT_S
        while container.exists() and container.read_text() == running_id:
            if time.monotonic() > deadline:
                return 1
            time.sleep(0.1)
        return 0
    return 2


def _call(*argv: str) -> None:
    subprocess.run(argv, check=True, stdout=subprocess.DEVNULL)


def _main() -> int:
    name = Path(sys.argv[0]).name
    if name == "crictl":
        is_api = sys.argv[-1].endswith("=salt-api") or sys.argv[-1].startswith("api-")
        return (_control_api if is_api else _crictl)(sys.argv[1:])
    if name == "kubectl" and "pods" in sys.argv:
        ids = filter(None, [(STATE / file).read_text() for file in ("container", "api")])
        status = {
            "conditions": [{"type": "Ready", "status": "True"}],
            "containerStatuses": [{"containerID": f"containerd://{each}"} for each in ids],
        }
        print(json.dumps({"items": [{"status": status}]}))
        return 0
    if name == "kubectl":
        version = (STATE / "version").read_text()
        print("node/boot" if f"={version}" in " ".join(sys.argv) else "")
        return 0
    _set_up(Path(sys.argv[2]), *sys.argv[3:])
    if sys.argv[1] == "idle":
        (STATE / "pid").write_text(str(os.getpid()))
        (STATE / "container").write_text("idle")
        print("ready", flush=True)
        sys.stdin.read()
    else:
        _run_kubelet()
    return 0


if __name__ == "__main__":
    sys.exit(_main())
