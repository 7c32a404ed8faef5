"""Provoke failures of a real sshd, follow the advice, and check that it solves them."""

from __future__ import annotations

import os
import re
import shutil
import socket
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

import pytest
import yaml
from saltfactories.manager import FactoriesManager

from tests.integration.advice import Operator, extract_command
from tests.integration.ssh_host import USER, SshHost
from tests.integration.sshd import keygen
from tests.ports import free_port
from tests.timing import GENEROUS_S, eventually

pytestmark = pytest.mark.slow

KEY_REFUSED = "key-refused-or-user-unknown"


class Site:
    """A master and the host of its node w-1, with the SSH settings in the pillar."""

    def __init__(self, operator: Operator, host: SshHost, key: Path) -> None:
        self.operator = operator
        self.host = host
        self.key = key
        self.ssh_config = operator.base / "ssh_config"
        self.ssh_config.touch()
        self.ssh: dict[str, Any] = {
            "host": "127.0.0.1",
            "port": host.port,
            "user": USER,
            "sudo": False,
            "key_path": str(key),
            "host_key": host.host_key,
        }

    def call(self, function: str) -> dict[str, Any]:
        node = {"profile": "worker", "address": "192.0.2.3", "ssh": self.ssh}
        self.operator.declare(
            {"w-1": node}, ssh_timeout=int(GENEROUS_S), key_directory=str(self.key.parent)
        )
        return dict(getattr(self.operator.runner, function)("w-1"))

    def fail(self, cause: str, function: str = "check_ssh") -> str:
        """Check that SSH fails with this cause, and return the hint."""
        error = self.call(function)["unreachable"]["w-1"]
        assert error["cause"] == cause, error["text"]
        return str(error["hint"])

    def assert_works(self) -> None:
        assert self.call("check_ssh")["unreachable"] == {}

    def route_through(self, jump: SshHost, *options: str) -> None:
        known_hosts = self.operator.base / "jump_known_hosts"
        known_hosts.write_text(f"[127.0.0.1]:{jump.port} {jump.host_key}\n")
        lines = [
            "Host jump",
            *options,
            "HostName 127.0.0.1",
            f"Port {jump.port}",
            f"User {USER}",
            f"IdentityFile {self.key}",
            f"UserKnownHostsFile {known_hosts}",
            "BatchMode yes",
            "Host 127.0.0.1",
            "ProxyJump jump",
        ]
        self.ssh_config.write_text("\n".join([*lines, ""]))


def run_on_master(command: str, stdin: str = "") -> str:
    result = subprocess.run(
        ["bash", "-ec", command],
        input=stdin,
        capture_output=True,
        text=True,
        timeout=GENEROUS_S,
        check=False,
        start_new_session=True,
    )
    assert result.returncode == 0, result.stderr
    return result.stdout


@pytest.fixture
def direct(
    salt_factories: FactoriesManager, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> Iterator[Site]:
    (tmp_path / "keys").mkdir()
    key = keygen(tmp_path / "keys" / "master")
    host = SshHost(key)
    try:
        site = Site(Operator(salt_factories, tmp_path), host, key)
        # OpenSSH finds ~/.ssh/config through the passwd entry, so only -F can replace it.
        wrapper = tmp_path / "bin" / "ssh"
        wrapper.parent.mkdir()
        wrapper.write_text(f'#!/bin/sh\nexec {shutil.which("ssh")} -F {site.ssh_config} "$@"\n')
        wrapper.chmod(0o755)
        monkeypatch.setenv("PATH", f"{wrapper.parent}:{os.environ['PATH']}")
        yield site
    finally:
        host.remove()


@pytest.fixture
def jump(direct: Site) -> Iterator[SshHost]:
    host = SshHost(direct.key)
    direct.route_through(host)
    yield host
    host.remove()


@pytest.fixture(params=["direct", pytest.param("jump", marks=pytest.mark.full)])
def site(request: pytest.FixtureRequest, direct: Site) -> Site:
    """Return the site, once without and once with a jump host."""
    request.getfixturevalue(request.param)
    return direct


def test_key_file_that_others_can_read(site: Site) -> None:
    copy = Path(shutil.copy(site.key, site.key.with_name("copy")))
    copy.chmod(0o644)
    site.ssh["key_path"] = str(copy)
    run_on_master(extract_command(site.fail("key-file-mode"), "chmod"))
    site.assert_works()


@pytest.mark.full
def test_key_with_a_passphrase(site: Site) -> None:
    copy = shutil.copy(site.key, site.key.with_name("copy"))
    run_on_master(f"ssh-keygen -p -P '' -N secret -f {copy}")
    site.ssh["key_path"] = str(copy)
    run_on_master(extract_command(site.fail("key-file-passphrase"), "ssh-keygen"), "secret\n")
    site.assert_works()


@pytest.mark.full
def test_missing_key_file(site: Site) -> None:
    site.ssh["key_path"] = str(site.key.with_name("absent"))
    [path] = re.findall(r"copy the private key to (\S+)", site.fail("key-file-missing"))
    shutil.copy(site.key, path)
    site.assert_works()


@pytest.mark.parametrize("option", ["", pytest.param("MaxAuthTries 1", marks=pytest.mark.full)])
def test_key_that_is_not_authorized(site: Site, option: str) -> None:
    site.host.configure(option)
    site.ssh["key_path"] = str(keygen(site.key.with_name("new")))
    hint = site.fail(KEY_REFUSED)
    [path] = re.findall(r"~\S+/authorized_keys", hint)
    site.host.run(f"cat >> {path}", run_on_master(extract_command(hint, "ssh-keygen")))
    site.assert_works()


@pytest.mark.full
def test_wrong_user(site: Site) -> None:
    site.ssh["user"] = "centos"
    assert "correct ssh:user" in site.fail(KEY_REFUSED)
    site.ssh["user"] = USER
    site.assert_works()


@pytest.mark.full
def test_cloud_image_names_its_user(site: Site) -> None:
    site.host.configure(
        "Match User root", f"""ForceCommand echo 'Please login as the user "{USER}"'"""
    )
    site.ssh["user"] = "root"
    assert f"set ssh:user to {USER} " in site.fail("shell-runs-no-command")


@pytest.mark.parametrize(
    "policy", ["PubkeyAuthentication no", "AuthenticationMethods publickey,password"]
)
def test_server_that_requires_a_password(site: Site, policy: str) -> None:
    site.host.configure(policy)
    site.host.configure(policy, *re.findall(r'"([^"]+)"', site.fail(KEY_REFUSED)))
    site.assert_works()
    # The policy still applies to the other accounts.
    site.ssh["user"] = "root"
    site.fail(KEY_REFUSED)


@pytest.mark.parametrize(
    ("damage", "cause", "program"),
    [
        ("chage --expiredate 1", KEY_REFUSED, "chage"),
        ("chage --lastday 0", "shell-runs-no-command", "passwd"),
    ],
)
def test_unusable_account(site: Site, damage: str, cause: str, program: str) -> None:
    site.host.run(f"{damage} {USER}")
    site.host.run(extract_command(site.fail(cause), program), "a-New-passw0rd\n" * 2)
    site.assert_works()


@pytest.mark.parametrize(
    ("rule", "cause"),
    [
        (f"{USER} ALL=(ALL) ALL", "sudo-needs-password"),
        (f"{USER} ALL=(ALL) NOPASSWD: /usr/bin/id", "sudo-refused"),
        (f"Defaults requiretty\n{USER} ALL=(ALL) NOPASSWD: ALL", "sudo-requires-tty"),
    ],
)
def test_sudo_rules(direct: Site, rule: str, cause: str) -> None:
    direct.host.run("cat > /etc/sudoers.d/site", f"{rule}\n")
    direct.ssh["sudo"] = True
    direct.host.run(extract_command(direct.fail(cause), "echo"))
    direct.assert_works()


@pytest.mark.full
def test_missing_sudo(direct: Site) -> None:
    (direct.host.base / "bin/sudo").unlink()
    direct.ssh["sudo"] = True
    assert "set ssh:user to root and ssh:sudo to false" in direct.fail("no-sudo")
    direct.ssh.update(user="root", sudo=False)
    direct.assert_works()


@pytest.mark.full
def test_startup_file_that_prints_text(direct: Site) -> None:
    direct.host.run(f"echo 'echo Welcome' > ~{USER}/.bashrc")
    [path] = re.findall(r"~\S+/.bashrc", direct.fail("shell-noise"))
    direct.host.run(f"sed -i /Welcome/d {path}")
    direct.assert_works()


@pytest.mark.parametrize("directory", ["/tmp", pytest.param("/var/tmp", marks=pytest.mark.full)])
def test_full_temporary_directory(direct: Site, directory: str) -> None:
    direct.host.run(f"fallocate --length 32M {directory}/big")
    assert f"{directory}/big" in direct.host.run(
        extract_command(direct.fail("no-temporary-space"), "du")
    )
    direct.host.run(f"rm {directory}/big")
    direct.assert_works()


def test_temporary_directory_without_a_size_is_not_full(direct: Site) -> None:
    direct.host.run("mount -t ramfs -o mode=1777 ramfs /var/tmp")
    direct.assert_works()


@pytest.mark.parametrize("known_in", ["nothing", "pillar", "known_hosts"])
def test_unknown_or_changed_host_key(site: Site, known_in: str) -> None:
    old_key = " ".join(Path(f"{site.key}.pub").read_text().split()[:2])
    del site.ssh["host_key"]
    if known_in == "pillar":
        site.ssh["host_key"] = old_key
    if known_in == "known_hosts":
        site.key.with_name("known_hosts").write_text(f"[127.0.0.1]:{site.host.port} {old_key}\n")
    hint = site.fail("host-key-unknown" if known_in == "nothing" else "host-key-changed")

    assert extract_command(hint, "salt-run") == "salt-run metalk8s_expand.host_keys w-1"
    scanned = site.call("host_keys")["hosts"]["w-1"]
    assert scanned["keys"][0]["fingerprint"] in site.host.run(extract_command(hint, "cat"))
    site.ssh = yaml.safe_load(scanned["line"])["w-1"]["ssh"]
    site.assert_works()


@pytest.mark.parametrize("is_key_known", [True, pytest.param(False, marks=pytest.mark.full)])
def test_no_common_algorithm(site: Site, is_key_known: bool) -> None:
    site.host.configure("KexAlgorithms diffie-hellman-group14-sha1")
    if not is_key_known:
        del site.ssh["host_key"]
    site.fail("no-common-algorithm")
    with site.ssh_config.open("a") as config:
        config.write("Host *\nKexAlgorithms +diffie-hellman-group14-sha1\n")
    site.ssh["host_key"] = site.host.host_key
    site.assert_works()


@pytest.mark.parametrize("function", ["check_ssh", "host_keys"])
def test_wrong_port(site: Site, function: str) -> None:
    site.ssh["port"] = free_port()
    cause = "ssh-failed" if site.ssh_config.read_text() else "connection-refused"
    assert "correct ssh:port" in site.fail(cause, function)
    site.ssh["port"] = site.host.port
    site.assert_works()


def test_sshd_at_max_startups_is_not_another_program(direct: Site) -> None:
    direct.host.configure("MaxStartups 2")
    with occupy_startups(direct.host.port):
        assert "MaxStartups" in direct.fail("connection-closed")
        direct.host.configure("MaxStartups 100")
        direct.assert_works()


@contextmanager
def occupy_startups(port: int) -> Iterator[None]:
    """Hold two connections to sshd that have not logged in yet."""
    with ExitStack() as stack:

        def connect() -> bool:
            connection = stack.enter_context(socket.create_connection(("127.0.0.1", port)))
            return connection.recv(100).startswith(b"SSH-")

        for _ in range(2):
            eventually("sshd accepts a connection", connect)
        yield


@pytest.mark.full
class TestJumpHostFailures:
    @pytest.mark.parametrize(
        ("option", "words"),
        [
            ("User nobody-here", "Permission denied"),
            ("UserKnownHostsFile /dev/null", "Host key verification failed"),
            ("Port 1", "Connection refused"),
        ],
    )
    def test_wrong_configuration(
        self, direct: Site, jump: SshHost, option: str, words: str
    ) -> None:
        direct.route_through(jump, option)
        error = direct.call("check_ssh")["unreachable"]["w-1"]
        assert (error["cause"], words in error["message"]) == ("ssh-failed", True), error
        direct.route_through(jump)
        direct.assert_works()

    def test_forwarding_is_disabled(self, direct: Site, jump: SshHost) -> None:
        jump.configure("AllowTcpForwarding no")
        assert "forwards TCP" in direct.fail("ssh-failed")
        jump.configure("AllowTcpForwarding yes")
        direct.assert_works()

    def test_max_startups(self, direct: Site, jump: SshHost) -> None:
        jump.configure("MaxStartups 2")
        with occupy_startups(jump.port):
            assert "MaxStartups" in direct.fail("ssh-failed")
            jump.configure("MaxStartups 100")
            direct.assert_works()
