"""Reproduce real SSH failures, and check that each is reported with its cause and a hint."""

from __future__ import annotations

import json
import socket
import subprocess
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import mock
import pytest

from metalk8s_expand.cluster.hosts import roster
from metalk8s_expand.cluster.nodes.spec import SshSpec
from metalk8s_expand.operations.preflight.ssh import check_ssh
from metalk8s_expand.platform.errors import UnreachableError
from metalk8s_expand.platform.ssh import login
from metalk8s_expand.platform.ssh.client import SshClient
from metalk8s_expand.platform.ssh.failures import HINTS
from metalk8s_expand.platform.ssh.target import Target
from tests.integration.sshd import Server, in_namespace, keygen, trusting
from tests.ports import free_port
from tests.timing import GENEROUS_S, HANG_S, does_not_hang

TIMEOUT = GENEROUS_S


@pytest.fixture(scope="module")
def server() -> Iterator[Server]:
    running = Server()
    try:
        yield running
    finally:
        running.stop()


def refused(target: Target, timeout: float = TIMEOUT) -> UnreachableError:
    error = check_ssh(SshClient(), [target], timeout)[target.name]
    assert isinstance(error, UnreachableError), error
    assert error.node == target.name
    assert error.cause in HINTS
    assert error.hint
    assert "{" not in str(error.hint)
    assert f"SSH to {target.description}" in error.message
    assert error.as_dict()["cause"] == error.cause
    return error


def test_healthy_host_passes(server: Server) -> None:
    host = check_ssh(SshClient(), [server.target()], TIMEOUT)["w-1"]
    assert isinstance(host, dict), host
    assert 0 < host["seconds"] < TIMEOUT
    assert tuple(map(int, host["python"].split("."))) >= (3, 10)
    assert host["interpreter"] == f"{server.base}/bin/python3"


@pytest.mark.parametrize("user", ["mk-bash", "mk-good"])
def test_shell_output_on_stderr_is_ignored(server: Server, user: str) -> None:
    assert isinstance(check_ssh(SshClient(), [server.target(user)], TIMEOUT)["w-1"], dict)


def test_legal_notice_is_not_part_of_the_output(server: Server) -> None:
    command = ["/bin/sh", "-c", "echo own >&2"]
    assert SshClient().run(server.target("mk-notice"), command, TIMEOUT).stderr == "own\n"


def test_host_with_sudo_passes(server: Server) -> None:
    assert isinstance(
        check_ssh(SshClient(), [server.target("mk-sudo", sudo=True)], TIMEOUT)["w-1"], dict
    )


@pytest.mark.parametrize("host", ["::1", "[::1]"])
def test_host_with_ipv6_address_passes(server: Server, host: str) -> None:
    node = mock.Mock(ssh=SshSpec(host, server.port, "mk-good", str(server.key)))
    node.name = "w-1"
    shared = roster.RosterSettings(known_hosts=str(server.known_hosts))
    [target] = roster.build_ssh_targets([node], shared)
    assert isinstance(check_ssh(SshClient(), [target], TIMEOUT)["w-1"], dict)


@pytest.mark.parametrize(
    ("user", "sudo", "cause", "words"),
    [
        ("mk-nologin", False, "shell-runs-no-command", "not available"),
        ("mk-sftp", False, "shell-runs-no-command", "did not run the command"),
        ("mk-exit", False, "shell-runs-no-command", "accepted the login"),
        ("mk-noise", False, "shell-noise", "Welcome to the machine"),
        ("mk-flood", False, "output-flood", "endless output"),
        ("mk-no-python", False, "no-python", "no Python is installed"),
        ("mk-broken-python", False, "no-python", "shared libraries"),
        ("mk-old-python", False, "python-too-old", "3.6.8"),
        ("mk-python-2", False, "python-too-old", "2.7.18"),
        ("mk-no-sudo", True, "no-sudo", "sudo is not installed"),
        ("mk-sudo-password", True, "sudo-needs-password", "password is required"),
        ("mk-sudo-tty", True, "sudo-requires-tty", "must have a tty"),
        ("mk-sudo-listed", True, "sudo-needs-password", "password is required"),
        ("mk-sudo-unknown", True, "sudo-needs-password", "password is required"),
        ("mk-sudo-other", True, "sudo-refused", "only permits other commands"),
        ("mk-sudo-refused", True, "sudo-refused", "not in the sudoers"),
        ("mk-sudo-old-python", True, "python-too-old", "3.6.8"),
        ("mk-sudo-broken-python", True, "no-python", "shared libraries"),
        ("mk-denied", False, "key-refused-or-user-unknown", "Permission denied"),
        ("mk-nobody-of-that-name", False, "key-refused-or-user-unknown", "Permission denied"),
        ("mk-cut", False, "connection-lost", "accepted the login"),
    ],
)
def test_unusable_login_is_reported(
    server: Server, user: str, sudo: bool, cause: str, words: str
) -> None:
    error = refused(server.target(user, sudo=sudo))
    assert error.cause == cause, error
    assert words in error.message


def test_all_problems_are_reported_together(server: Server) -> None:
    error = refused(server.target("mk-all-wrong", sudo=True))
    assert error.cause == "python-too-old"
    other_causes = [str(problem).partition(":")[0] for problem in error.problems]
    assert other_causes == [
        "no-sudo" if "sudo is not installed" in str(error) else "sudo-needs-password",
        "shell-noise",
    ]


@pytest.mark.full
@pytest.mark.parametrize(
    ("user", "cause"), [("mk-stuck", "login-time-out"), ("mk-stuck-python", "command-time-out")]
)
def test_hanging_login_is_reported_after_timeout(server: Server, user: str, cause: str) -> None:
    # Both sessions exit on their own after a minute, which would be reported as another cause.
    assert refused(server.target(user), timeout=5.0).cause == cause


def test_unusable_key_file_is_reported(server: Server, tmp_path: Path) -> None:
    def cause(path: Path) -> str | None:
        return refused(server.target(key_path=str(path))).cause

    assert cause(tmp_path / "none") == "key-file-missing"
    open_to_all = tmp_path / "open"
    open_to_all.write_bytes(server.key.read_bytes())
    open_to_all.chmod(0o644)
    assert cause(open_to_all) == "key-file-mode"
    assert cause(keygen(tmp_path / "locked", passphrase="secret")) == "key-file-passphrase"
    public = tmp_path / "public"
    public.write_bytes(Path(f"{server.key}.pub").read_bytes())
    public.chmod(0o600)
    assert cause(public) == "key-file-invalid"
    assert cause(tmp_path) == "key-file-invalid"


def test_missing_key_file_is_not_replaced_by_default_key(server: Server, tmp_path: Path) -> None:
    arguments = server.target(key_path=str(tmp_path / "none")).build_ssh_command()
    result = subprocess.run(
        [*arguments, "-G", "127.0.0.1"],
        capture_output=True,
        text=True,
        check=True,
        timeout=GENEROUS_S,
    )
    identities = [line for line in result.stdout.splitlines() if line.startswith("identityfile ")]
    assert identities == [f"identityfile {tmp_path}/none"]


def known_by(server: Server, path: Path, *lines: str) -> Target:
    path.write_text("".join(lines))
    return server.target(options=trusting(path))


def test_unknown_host_key_is_reported_with_fingerprint(server: Server, tmp_path: Path) -> None:
    error = refused(server.target(options=trusting(tmp_path / "none")))
    assert error.cause == "host-key-unknown"
    fingerprint = subprocess.run(
        ["ssh-keygen", "-lf", server.host_key], capture_output=True, text=True, check=True
    ).stdout.split()[1]
    assert fingerprint in error.message
    assert "Host key verification failed" in error.message


def test_changed_host_key_is_reported(server: Server, tmp_path: Path) -> None:
    old, other_type = keygen(tmp_path / "old"), keygen(tmp_path / "other", "ecdsa")
    error = refused(known_by(server, tmp_path / "kh", server.known(old), server.known(other_type)))
    assert error.cause == "host-key-changed"
    assert f"{tmp_path}/kh:" in error.message


def test_host_key_of_other_type_is_unknown(server: Server, tmp_path: Path) -> None:
    old = keygen(tmp_path / "old", "ecdsa")
    assert refused(known_by(server, tmp_path / "kh", server.known(old))).cause == "host-key-unknown"


def test_revoked_host_key_is_reported(server: Server, tmp_path: Path) -> None:
    line = server.known(server.host_key)
    error = refused(known_by(server, tmp_path / "kh", line, "@revoked * " + line.partition(" ")[2]))
    assert error.cause == "host-key-revoked"


def test_hashed_names_and_aliases_of_known_hosts_match(server: Server, tmp_path: Path) -> None:
    hashed = known_by(
        server, tmp_path / "hashed", server.known(server.host_key, f"[127.0.0.1]:{server.port}")
    )
    subprocess.run(
        ["ssh-keygen", "-H", "-f", tmp_path / "hashed"],
        capture_output=True,
        check=True,
        timeout=GENEROUS_S,
    )
    assert isinstance(check_ssh(SshClient(), [hashed], TIMEOUT)["w-1"], dict)
    alias, declared = "metalk8s-expand.w-1", tmp_path / "declared"
    options = (
        "StrictHostKeyChecking=yes",
        "UserKnownHostsFile=/dev/null",
        f"GlobalKnownHostsFile={declared}",
        f"HostKeyAlias={alias}",
    )
    declared.write_text(server.known(server.host_key, alias))
    assert isinstance(
        check_ssh(SshClient(), [server.target(options=options)], TIMEOUT)["w-1"], dict
    )
    declared.write_text(server.known(keygen(tmp_path / "other"), alias))
    error = refused(server.target(options=options))
    assert error.cause == "host-key-changed"


def test_accept_new_stores_host_key_on_first_contact(server: Server, tmp_path: Path) -> None:
    known = tmp_path / "known"
    options = (
        "StrictHostKeyChecking=accept-new",
        f"UserKnownHostsFile={known}",
        "GlobalKnownHostsFile=/dev/null",
    )
    assert isinstance(
        check_ssh(SshClient(), [server.target(options=options)], TIMEOUT)["w-1"], dict
    )
    lookup = subprocess.run(
        ["ssh-keygen", "-F", f"[127.0.0.1]:{server.port}", "-f", known],
        capture_output=True,
        check=True,
    )
    assert server.known(server.host_key).split()[2].encode() in lookup.stdout
    error = refused(server.target("mk-denied", options=options))
    assert error.cause == "key-refused-or-user-unknown"


def test_unknown_openssh_option_is_reported(server: Server) -> None:
    error = refused(server.target(options=("NoSuchOption=yes",)))
    assert error.cause == "options-refused"
    assert "nosuchoption" in error.message


def test_host_behind_jump_host_passes(server: Server) -> None:
    jump = [*server.target().build_ssh_command(), "-W", "%h:%p", "127.0.0.1"]
    proxy_options = (*trusting(server.known_hosts), f"ProxyCommand={' '.join(jump)}")
    assert isinstance(
        check_ssh(SshClient(), [server.target(options=proxy_options)], TIMEOUT)["w-1"],
        dict,
    )
    broken_options = (*trusting(server.known_hosts), "ProxyCommand=/bin/false hunter2")
    error = refused(server.target(options=broken_options))
    assert error.cause == "ssh-failed"
    assert "hunter2" not in str(error.as_dict())


def test_missing_openssh_is_reported(
    server: Server, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setenv("PATH", str(tmp_path))
    assert refused(server.target()).cause == "openssh-missing"


def test_refused_connection_is_reported(server: Server) -> None:
    assert refused(server.target(port=free_port())).cause == "connection-refused"


def test_unresolvable_name_is_reported(server: Server) -> None:
    assert refused(server.target(host="no-such-host.invalid")).cause == "name-does-not-resolve"


def test_missing_route_and_name_service_are_reported(tmp_path: Path) -> None:
    """The network namespace has no routes, and its only name server never responds."""
    (tmp_path / "resolv.conf").write_text("nameserver 127.0.0.1\n")
    (tmp_path / "hosts").write_text("192.0.2.1 known.example\n")
    setup = [f"mount --bind {tmp_path}/{name} /etc/{name}" for name in ("resolv.conf", "hosts")]
    code = """
import json, socket
from metalk8s_expand.platform.ssh.client import SshClient, Target
from metalk8s_expand.operations.preflight.ssh import check_ssh
name_server = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
name_server.bind(("127.0.0.1", 53))
hosts = [Target("v4", "192.0.2.1"), Target("v6", "2001:db8::1"), Target("name", "host.example")]
found = check_ssh(SshClient(), [*hosts, Target("known", "known.example")], 1.0)
print(json.dumps({name: error.as_dict() for name, error in found.items()}))
"""
    errors = json.loads(in_namespace(setup, code))
    assert {name: error["cause"] for name, error in errors.items()} == {
        "v4": "no-route",
        "v6": "no-route",
        "name": "name-does-not-resolve",
        "known": "no-route",
    }
    assert errors["known"]["hint"].endswith(": ip route get 192.0.2.1")


Serve = Callable[[socket.socket], None]


@pytest.fixture
def listener() -> Iterator[Callable[[Serve], int]]:
    """Return a function that listens on a port and returns the port.

    Each connection is served by the given function in its own thread and stays open afterwards.
    """
    connections = []
    with socket.create_server(("127.0.0.1", 0), backlog=64) as server:

        def accept(serve: Serve) -> None:
            while True:
                try:
                    connection = server.accept()[0]
                except OSError:
                    return
                connections.append(connection)
                threading.Thread(target=serve, args=(connection,), daemon=True).start()

        def start(serve: Serve) -> int:
            threading.Thread(target=accept, args=(serve,), daemon=True).start()
            port: int = server.getsockname()[1]
            return port

        yield start
    for connection in connections:
        connection.close()


def test_http_server_is_reported_as_not_ssh(
    server: Server, listener: Callable[[Serve], int]
) -> None:
    def http(connection: socket.socket) -> None:
        connection.sendall(b"HTTP/1.1 400 Bad Request\r\n\r\n")
        connection.close()

    error = refused(server.target(port=listener(http)))
    assert error.cause == "not-ssh"
    assert "HTTP/1.1 400" in error.message


def test_closed_connection_is_reported(server: Server, listener: Callable[[Serve], int]) -> None:
    assert refused(server.target(port=listener(socket.socket.close))).cause == "connection-closed"


@pytest.fixture
def patient() -> Iterator[None]:
    """Give ssh the time to report its own timeout on a busy machine."""
    with mock.patch.object(login, "GRACE_S", HANG_S):
        yield


@pytest.mark.usefixtures("patient")
def test_unresponsive_server_is_reported_after_timeout(
    server: Server, listener: Callable[[Serve], int]
) -> None:
    started = time.monotonic()
    assert (
        refused(server.target(port=listener(lambda connection: None)), timeout=3.0).cause
        == "banner-time-out"
    )
    assert 1.5 < time.monotonic() - started < GENEROUS_S


@pytest.mark.usefixtures("patient")
def test_dropped_connection_is_reported_after_timeout(server: Server) -> None:
    """The queue of connections is full: the kernel drops new ones, as a firewall does."""
    with socket.socket() as full:
        full.bind(("127.0.0.1", 0))
        full.listen(0)
        fillers = [socket.socket() for _ in range(4)]
        for filler in fillers:
            filler.setblocking(False)
            filler.connect_ex(full.getsockname())
        with does_not_hang():
            error = refused(server.target(port=full.getsockname()[1]), timeout=3.0)
        for filler in fillers:
            filler.close()
    assert error.cause == "time-out"


def relayed(port: int, delay: float) -> Serve:
    """Return a function that relays a connection to the real server after ``delay`` seconds."""

    def pump(source: socket.socket, sink: socket.socket) -> None:
        try:
            while data := source.recv(65536):
                sink.sendall(data)
            sink.shutdown(socket.SHUT_WR)
        except OSError:
            pass

    def serve(connection: socket.socket) -> None:
        time.sleep(delay)
        upstream = socket.create_connection(("127.0.0.1", port), 10)
        threading.Thread(target=pump, args=(connection, upstream), daemon=True).start()
        pump(upstream, connection)

    return serve


@pytest.mark.full
def test_host_with_late_banner_passes(server: Server, listener: Callable[[Serve], int]) -> None:
    options = (*trusting(server.known_hosts), f"HostKeyAlias=[127.0.0.1]:{server.port}")
    target = server.target(port=listener(relayed(server.port, 3.0)), options=options)
    assert isinstance(check_ssh(SshClient(), [target], TIMEOUT)["w-1"], dict)


@pytest.mark.parametrize(
    ("is_known", "cause"), [(True, "key-refused-or-user-unknown"), (False, "host-key-unknown")]
)
def test_diagnosis_and_scan_take_few_connections(
    server: Server, listener: Callable[[Serve], int], is_known: bool, cause: str
) -> None:
    """fail2ban and PerSourcePenalties block a client after a few connections without a login."""
    serve = mock.Mock(wraps=relayed(server.port, 0.0))
    alias = f"[127.0.0.1]:{server.port}" if is_known else "unknown"
    options = (*trusting(server.known_hosts), f"HostKeyAlias={alias}")
    target = server.target("mk-nobody-of-that-name", port=listener(serve), options=options)

    assert (refused(target).cause, serve.call_count) == (cause, 1)
    assert SshClient().scan_keys(target, TIMEOUT).keys
    assert serve.call_count <= 4
