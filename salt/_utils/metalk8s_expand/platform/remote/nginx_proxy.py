"""Inspect and reload MetalK8s's API proxy on this host. This runs in a minion, on Python 3.6.

The proxy is nginx in a static Pod that mounts a single file. Such a mount follows the inode, so the
file must be written in place. Once a rename has replaced it, the container keeps the old one.
"""

import contextlib
import fcntl
import glob
import json
import os
import re
import signal
import socket
import ssl
import subprocess
import time
from typing import Any, Callable, Dict, List, Mapping, NamedTuple, Optional, Set

CONFIG_PATH = "/var/lib/metalk8s/apiserver-proxy.conf"
# These two are paths in the container, whose root file system may be read-only.
MOUNTED_PATH = "/etc/nginx/nginx.conf"
CANDIDATE_PATH = "/dev/shm/metalk8s-expand-candidate.conf"
ADDRESS = "127.0.0.1"
PROXY_PORT = 7443
HEALTH_PORT = 7080
MASTER_TITLE = "nginx: master process "
# A worker of a previous configuration appends "is shutting down" to this.
WORKER_TITLE = "nginx: worker process"
MAX_FILE_SIZE = 2**20
COMMAND_TIMEOUT_S = 12.0
LOAD_TIMEOUT_S = 15.0
# nginx spends a second on each API server that is off.
CONNECT_TIMEOUT_S = 5.0
POLL_INTERVAL_S = 0.1
_SERVER_PATTERN = re.compile(r"\bserver\s+([^\s;{]+:\d+)")

# The outcomes of a reload. Only the first two have touched the proxy.
RELOADED = "reloaded"
FAILED = "failed"
REJECTED = "rejected"
WRONG_SERVERS = "wrong-servers"
NEEDS_RESTART = "needs-restart"

FILE_REPLACED = "its configuration file was replaced, and the container still has the old one"


class ReloadError(Exception):
    """The proxy was not reloaded."""

    def __init__(self, outcome: str, cause: str) -> None:
        super().__init__(cause)
        self.outcome = outcome


class ProxyContainer(NamedTuple):
    """The proxy's container, and the master process of nginx in it."""

    id: str
    pid: int
    command_line: str

    def resolve(self, path: str) -> str:
        return f"/proc/{self.pid}/root{path}"

    def has_host_file(self) -> bool:
        mounted = self.resolve(MOUNTED_PATH)
        return os.path.exists(CONFIG_PATH) and os.path.samefile(mounted, CONFIG_PATH)


def parse_servers(config: str) -> List[str]:
    """Return the API servers in a configuration, as host:port."""
    return sorted(set(_SERVER_PATTERN.findall(config)))


def inspect_proxy(node: str) -> Dict[str, Any]:
    """Return the result of ``metalk8s_expand_host.nginx_proxy``."""
    on_disk = parse_servers(_read_text(CONFIG_PATH))
    state = {"servers": on_disk, "servers_on_disk": on_disk, "obstacle": "", "stale_container": ""}
    try:
        container = _find_container(node)
        state["servers"] = parse_servers(_read_text(container.resolve(MOUNTED_PATH))) or on_disk
        if not container.has_host_file():
            state.update(obstacle=FILE_REPLACED, stale_container=container.id)
    except ReloadError as error:
        if error.outcome == NEEDS_RESTART:
            state["obstacle"] = str(error)
    except OSError as error:
        state["obstacle"] = str(error)
    return state


def reload_proxy(
    node: str,
    request: Mapping[str, Any],
    functions: Mapping[str, Callable[..., Any]],
    pillar: Dict[str, Any],
) -> Dict[str, str]:
    """Do the work of ``metalk8s_expand_host.reload_nginx_proxy``, and return its result."""
    try:
        config = _render(request, functions, pillar)
        _check_servers(parse_servers(config), request["required"], request["allowed"])
        _install(_find_container(node), config.encode())
    except ReloadError as error:
        return {"outcome": error.outcome, "cause": str(error)}
    except OSError as error:
        return {"outcome": REJECTED, "cause": str(error)}
    return {"outcome": RELOADED, "cause": ""}


def _render(
    request: Mapping[str, Any],
    functions: Mapping[str, Callable[..., Any]],
    pillar: Dict[str, Any],
) -> str:
    """Render the template with the request's masters in place of the pillar's nodes.

    The pillar in a minion's memory is as old as its last refresh. Refreshing it would make the Salt
    master list all Nodes once for each node.
    """
    source, saltenv = request["template"], request["saltenv"]
    cluster = pillar.setdefault("metalk8s", {})
    cached_nodes = cluster.get("nodes", {})
    cluster["nodes"] = request["masters"]
    try:
        template = functions["cp.get_file_str"](source, saltenv=saltenv)
        if not template:
            raise FileNotFoundError(f"it is not in {saltenv}")
        render = functions["file.apply_template_on_contents"]
        return str(render(template, "jinja", None, None, saltenv))
    # A template can call any Salt function.
    except Exception as error:
        raise ReloadError(REJECTED, f"cannot render {source}: {error}") from error
    finally:
        cluster["nodes"] = cached_nodes


def _check_servers(servers: List[str], required: List[str], allowed: Optional[List[str]]) -> None:
    """Reject a wrong list. The template silently leaves out a master that is not in the mine."""
    has_unknown = allowed is not None and not set(servers) <= set(allowed)
    if not servers or has_unknown or not set(required) <= set(servers):
        listed = ", ".join(servers) or "no server"
        cause = f"MetalK8s's template lists {listed} instead of {', '.join(required)}"
        raise ReloadError(WRONG_SERVERS, cause)


def _find_container(node: str) -> ProxyContainer:
    """Ask the runtime for the container, because any Pod can start a process named nginx."""
    try:
        ids = _run_crictl(
            "ps",
            "--quiet",
            "--state=running",
            "--label=io.kubernetes.pod.namespace=kube-system",
            f"--label=io.kubernetes.pod.name=apiserver-proxy-{node}",
            "--label=io.kubernetes.container.name=nginx",
        ).split()
        if len(ids) != 1:
            raise ReloadError(NEEDS_RESTART, f"it has {len(ids)} running containers")
        pid = int(json.loads(_run_crictl("inspect", ids[0]))["info"]["pid"])
    except (OSError, ValueError, LookupError, TypeError) as error:
        raise ReloadError(NEEDS_RESTART, f"cannot find its container: {error}") from error
    title = _read_title(pid)
    if not title.startswith(MASTER_TITLE):
        raise ReloadError(NEEDS_RESTART, "the main process of its container is not nginx")
    return ProxyContainer(ids[0], pid, title[len(MASTER_TITLE) :])


def _install(container: ProxyContainer, config: bytes) -> None:
    """Validate and load a configuration. Restore the previous one if the proxy then fails."""
    with open(container.resolve(MOUNTED_PATH), "rb") as mounted:
        # The job of a killed run may still be at work.
        if _wait_for(lambda: _try_lock(mounted.fileno())):
            raise ReloadError(REJECTED, "another job is reloading it")
        _validate(container, config)
        if not container.has_host_file():
            raise ReloadError(NEEDS_RESTART, FILE_REPLACED)
        previous = mounted.read(MAX_FILE_SIZE)
        _reserve_space(len(config))
        # Load even unchanged content: a killed job may have written it without signaling nginx.
        problem = _load(container, config)
        if not problem:
            return
        remaining = _load(container, previous)
        if remaining:
            raise ReloadError(FAILED, f"{problem}; with the previous configuration: {remaining}")
        raise ReloadError(FAILED, f"{problem}; the previous configuration is restored")


def _try_lock(descriptor: int) -> str:
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError as error:
        return str(error)
    return ""


def _validate(container: ProxyContainer, config: bytes) -> None:
    """Have the container's own nginx test a configuration."""
    program, _, directives = container.command_line.partition(" -g ")
    command = [program.split()[0], "-t", "-q", "-c", CANDIDATE_PATH]
    if directives:
        command += ["-g", directives]
    candidate = container.resolve(CANDIDATE_PATH)
    _remove(candidate)
    try:
        # Exclusive creation does not follow a link that the container has put there.
        with open(candidate, "xb") as stream:
            os.fchmod(stream.fileno(), 0o444)
            stream.write(config)
        _run_crictl("exec", container.id, *command)
    except OSError as error:
        raise ReloadError(REJECTED, f"the test of the new configuration failed: {error}") from error
    finally:
        _remove(candidate)


def _load(container: ProxyContainer, config: bytes) -> str:
    """Write a configuration and signal nginx. Return the problem, or "" once it serves with it."""
    old_workers = _list_workers(container.pid)

    def find_problem() -> str:
        # If nginx cannot apply a configuration, it keeps its workers and stays healthy.
        workers = _list_workers(container.pid)
        if not workers or workers & old_workers:
            return "nginx did not load the configuration"
        return _probe()

    try:
        _write_in_place(config)
        os.kill(container.pid, signal.SIGHUP)
    except OSError as error:
        return f"cannot apply {CONFIG_PATH}: {error}"
    return _wait_for(find_problem)


def _reserve_space(size: int) -> None:
    """Pad the file with newlines, so that a full or read-only disk fails before any real change."""
    with open(CONFIG_PATH, "r+b", buffering=0) as stream:
        end = stream.seek(0, os.SEEK_END)
        if end < size:
            _write(stream.fileno(), b"\n" * (size - end), end)


def _write_in_place(config: bytes) -> None:
    """Change the file so that it is a valid configuration after every system call.

    It grows and shrinks only by trailing newlines. One write replaces the content, and no signal
    interrupts a write within a page.
    """
    _reserve_space(len(config))
    with open(CONFIG_PATH, "r+b", buffering=0) as stream:
        size = stream.seek(0, os.SEEK_END)
        _write(stream.fileno(), config.ljust(size, b"\n"), 0)
        os.ftruncate(stream.fileno(), len(config))
        os.fsync(stream.fileno())


def _write(descriptor: int, data: bytes, offset: int) -> None:
    if os.pwrite(descriptor, data, offset) != len(data):
        raise OSError(f"a write to {CONFIG_PATH} was incomplete")
    os.fsync(descriptor)


def _probe() -> str:
    """Return why the proxy would fail its liveness probe or its clients, or "" if it works."""
    # Imported late, because every job of the execution module loads this file.
    import http.client

    health = http.client.HTTPConnection(ADDRESS, HEALTH_PORT, timeout=CONNECT_TIMEOUT_S)
    try:
        with contextlib.closing(health):
            health.request("GET", "/healthz")
            status = health.getresponse().status
    except (OSError, http.client.HTTPException) as error:
        return f"its health check fails: {error}"
    if status != http.client.OK:
        return f"its health check returns {status}"

    # nginx answers the health check itself, but only a server behind it can complete a handshake.
    # No data is sent, so the certificate does not matter.
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    try:
        with socket.create_connection((ADDRESS, PROXY_PORT), CONNECT_TIMEOUT_S) as connection:
            context.wrap_socket(connection).close()
    except OSError as error:
        return f"no API server responds through it: {error}"
    return ""


def _wait_for(find_problem: Callable[[], str]) -> str:
    """Poll until there is no problem. Return the one that remains after the timeout."""
    deadline = time.monotonic() + LOAD_TIMEOUT_S
    while True:
        problem = find_problem()
        if not problem or time.monotonic() >= deadline:
            return problem
        time.sleep(POLL_INTERVAL_S)


def _list_workers(master_pid: int) -> Set[int]:
    """Return the worker processes that accept new connections."""
    children = [
        int(path.split("/")[2])
        for path in glob.glob("/proc/[0-9]*/status")
        if f"\nPPid:\t{master_pid}\n" in _read_text(path)
    ]
    return {pid for pid in children if _read_title(pid) == WORKER_TITLE}


def _read_title(pid: int) -> str:
    return _read_text(f"/proc/{pid}/cmdline").partition("\0")[0].strip()


def _read_text(path: str) -> str:
    try:
        with open(path, encoding="utf-8", errors="replace") as stream:
            return stream.read(MAX_FILE_SIZE)
    except OSError:
        return ""


def _remove(path: str) -> None:
    with contextlib.suppress(FileNotFoundError):
        os.unlink(path)


def _run_crictl(*arguments: str) -> str:
    """Return the output of crictl. Raise OSError if it fails."""
    try:
        process = subprocess.run(
            ["crictl", f"--timeout={COMMAND_TIMEOUT_S:.0f}s", *arguments],
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            encoding="utf-8",
            errors="replace",
            timeout=COMMAND_TIMEOUT_S,
            check=False,
        )
    except subprocess.TimeoutExpired:
        # A busy host is no reason for a restart.
        raise ReloadError(REJECTED, f"crictl {arguments[0]} timed out") from None
    if process.returncode:
        raise OSError(" ".join(process.stderr.split()) or f"crictl {arguments[0]} failed")
    return process.stdout
