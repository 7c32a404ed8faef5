"""A minion reloads a real nginx, whose configuration is a read-only mount of a single file."""

from __future__ import annotations

import errno
import os
import shutil
import socket
import ssl
import subprocess
import threading
from concurrent.futures import ThreadPoolExecutor

import jinja2
import mock
import pytest

from metalk8s_expand.platform.remote import nginx_proxy
from tests import extension
from tests.integration.pki import Authority
from tests.integration.programs import find_debian_files
from tests.ports import free_port
from tests.timing import GENEROUS_S, eventually

# nginx also stands in for the API servers, each of which responds with its own address.
TEMPLATE = """
pid /nginx.pid;
events {}
stream {
  upstream apiserver {
  {%- for address in pillar.metalk8s.nodes %}
    server {{ address }}:{{ api_port }};
  {%- endfor %}
  }
  server { listen 127.0.0.1:{{ proxy_port }}; proxy_pass apiserver; }
  server {
    listen 127.0.0.1:{{ api_port }} ssl;
    listen 127.0.0.2:{{ api_port }} ssl;
    ssl_certificate /server.crt;
    ssl_certificate_key /server.key;
    return $server_addr;
  }
}
http { server { listen 127.0.0.1:{{ health_port }}; access_log off; return 200; } }
"""
STREAM_MODULE = "/usr/lib/nginx/modules/ngx_stream_module.so"
START = 'mount --bind -o ro "$1" "$2/etc/nginx/nginx.conf" && shift && exec chroot "$@"'
CRICTL = """#!/bin/sh
case $2 in
  ps) [ ! -d /proc/PID ] || echo c0ffee ;;
  inspect) echo '{"info": {"pid": PID}}' ;;
  exec) shift 3; exec chroot /proc/PID/root "$@" ;;
esac
"""
FIRST, SECOND, DEAD = "127.0.0.1", "127.0.0.2", "127.0.0.3"


class Killed(BaseException):
    """The minion's job is gone."""


class Proxy:
    def __init__(self, directory):
        self.path = directory / "apiserver-proxy.conf"
        self.ports = {name: free_port() for name in ("api_port", "proxy_port", "health_port")}
        self.template = TEMPLATE
        self.module = extension.load("modules", "metalk8s_expand_host")
        self.module.__opts__ = {"id": "w-1"}
        self.module.__pillar__ = {"metalk8s": {"nodes": {FIRST: {}}}}
        self.module.__salt__ = {
            "cp.get_file_str": lambda path, saltenv: self.template,
            "file.apply_template_on_contents": self._render,
        }
        self.path.write_text(self._render(TEMPLATE))
        self.process = self._start(directory / "root")

    def reload(self, *masters, **overrides):
        servers = self.format_servers(*masters)
        request = {
            "template": "salt://proxy.j2",
            "saltenv": "base",
            "masters": {name: {} for name in masters},
            "required": servers,
            "allowed": servers,
        }
        return self.module.reload_nginx_proxy(request | overrides)["outcome"]

    def format_servers(self, *addresses):
        return [f"{address}:{self.ports['api_port']}" for address in addresses]

    def connect(self):
        """Return the address of the server that responds through the proxy, or None."""
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.check_hostname = False
        context.verify_mode = ssl.CERT_NONE
        try:
            with (
                socket.create_connection((FIRST, self.ports["proxy_port"]), GENEROUS_S) as plain,
                context.wrap_socket(plain) as connection,
            ):
                return connection.recv(100).decode()
        except OSError:
            return None

    def _render(self, template, *_):
        return jinja2.Template(template).render(pillar=self.module.__pillar__, **self.ports)

    def _start(self, root):
        shutil.copytree(find_debian_files() / "nginx", root, symlinks=True)
        for name in ("lib", "lib64"):
            (root / name).symlink_to(f"usr/{name}")
        for name in ("etc/nginx", "dev/shm", "var/lib/nginx", "var/log/nginx"):
            (root / name).mkdir(parents=True)
        (root / "etc/nginx/nginx.conf").touch()
        (root / "etc/passwd").write_text("root:x:0:0::/:\n")
        (root / "etc/group").write_text("root:x:0:\n")
        Authority(root / "ca.crt", "ca").sign(root / "server", "api")
        directives = f"load_module {STREAM_MODULE}; user root; daemon off;"
        command = [self.path, root, "/usr/sbin/nginx", "-g", directives]
        return subprocess.Popen(["unshare", "--mount", "sh", "-c", START, "sh", *command])


@pytest.fixture
def proxy(tmp_path, monkeypatch):
    proxy = Proxy(tmp_path)
    try:
        (tmp_path / "crictl").write_text(CRICTL.replace("PID", str(proxy.process.pid)))
        (tmp_path / "crictl").chmod(0o755)
        monkeypatch.setenv("PATH", str(tmp_path), prepend=os.pathsep)
        monkeypatch.setattr(nginx_proxy, "CONFIG_PATH", str(proxy.path))
        monkeypatch.setattr(nginx_proxy, "PROXY_PORT", proxy.ports["proxy_port"])
        monkeypatch.setattr(nginx_proxy, "HEALTH_PORT", proxy.ports["health_port"])
        eventually("nginx serves", lambda: proxy.process.poll() or proxy.connect())
        assert proxy.process.poll() is None
        yield proxy
    finally:
        proxy.process.terminate()
        proxy.process.wait(GENEROUS_S)


def test_no_connection_fails_while_servers_join_and_leave(proxy):
    done = threading.Event()

    def connect_until_done():
        responses = {proxy.connect()}
        while not done.wait(0.002):
            responses.add(proxy.connect())
        return responses

    with ThreadPoolExecutor() as pool:
        responses = pool.submit(connect_until_done)
        try:
            outcomes = [proxy.reload(FIRST, SECOND, DEAD), proxy.reload(SECOND)]
        finally:
            done.set()

    assert (outcomes, proxy.connect()) == (["reloaded"] * 2, SECOND)
    assert responses.result() <= {FIRST, SECOND}
    state = proxy.module.nginx_proxy()
    assert (state["servers"], state["obstacle"]) == (proxy.format_servers(SECOND), "")
    assert proxy.path.read_text().endswith("}")
    assert proxy.module.__pillar__ == {"metalk8s": {"nodes": {FIRST: {}}}}


def test_bad_configuration_is_never_written(proxy):
    written_at = proxy.path.stat().st_mtime_ns

    assert proxy.reload(SECOND, required=proxy.format_servers(FIRST)) == "wrong-servers"
    assert proxy.reload(SECOND, allowed=[]) == "wrong-servers"
    for template in (TEMPLATE + "nonsense;", "{{ 1 / 0 }}", False):
        proxy.template = template
        assert proxy.reload(SECOND) == "rejected"

    assert proxy.path.stat().st_mtime_ns == written_at


@pytest.mark.parametrize("fault", ["no server responds", "unhealthy", "port in use"])
def test_previous_configuration_is_restored(proxy, monkeypatch, fault):
    monkeypatch.setattr(nginx_proxy, "LOAD_TIMEOUT_S", 0.5)
    before = proxy.path.read_text()
    with socket.create_server((FIRST, 0)) as other:
        directives = {
            "unhealthy": "return 500;",
            "port in use": f"listen {FIRST}:{other.getsockname()[1]}; return 200;",
        }
        proxy.template = TEMPLATE.replace("return 200;", directives.get(fault, "return 200;"))

        assert proxy.reload(SECOND if fault in directives else DEAD) == "failed"

    assert proxy.path.read_text() == before
    eventually("the previous server responds", lambda: proxy.connect() == FIRST)


def test_full_disk_leaves_the_file_as_it_was(proxy):
    before = proxy.path.read_bytes()
    write = os.pwrite

    def write_without_growing(descriptor, data, offset):
        if offset + len(data) > len(before):
            raise OSError(errno.ENOSPC, "full")
        return write(descriptor, data, offset)

    with mock.patch.object(os, "pwrite", write_without_growing):
        assert proxy.reload(FIRST, SECOND) == "rejected"

    assert (proxy.path.read_bytes(), proxy.connect()) == (before, FIRST)


@pytest.mark.parametrize(
    ("old", "new", "writes"),
    [([FIRST], [SECOND, DEAD], count) for count in (1, 2, 3)] + [([FIRST, DEAD], [SECOND], 1)],
)
def test_kill_after_any_write_leaves_a_whole_configuration(proxy, old, new, writes):
    assert proxy.reload(*old) == "reloaded"
    before = proxy.path.read_text()
    syncs = [None] * (writes - 1) + [Killed]
    with mock.patch.object(os, "fsync", side_effect=syncs), pytest.raises(Killed):
        proxy.reload(*new)
    interrupted = proxy.path.read_text()

    assert (proxy.connect(), proxy.reload(*new), proxy.connect()) == (FIRST, "reloaded", SECOND)
    assert interrupted.rstrip("\n") in (before, proxy.path.read_text())


def test_replaced_file_needs_a_restart(proxy):
    replacement = proxy.path.with_suffix(".new")
    replacement.write_text(proxy.path.read_text().replace(f"server {FIRST}", f"server {SECOND}"))
    replacement.rename(proxy.path)

    state = proxy.module.nginx_proxy()

    assert state["servers"] + state["servers_on_disk"] == proxy.format_servers(FIRST, SECOND)
    assert (bool(state["obstacle"]), state["stale_container"]) == (True, "c0ffee")
    assert proxy.reload(SECOND) == "needs-restart"


def test_stopped_proxy_needs_a_restart(proxy):
    proxy.process.terminate()
    proxy.process.wait(GENEROUS_S)

    state = proxy.module.nginx_proxy()

    assert (state["servers"], bool(state["obstacle"])) == (proxy.format_servers(FIRST), True)
    assert proxy.reload(SECOND) == "needs-restart"


def test_busy_runtime_is_no_reason_for_a_restart(proxy):
    with mock.patch.object(subprocess, "run", side_effect=subprocess.TimeoutExpired("crictl", 1)):
        assert (proxy.module.nginx_proxy()["obstacle"], proxy.reload(SECOND)) == ("", "rejected")
