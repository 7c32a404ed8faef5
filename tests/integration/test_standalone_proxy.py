"""The configuration of the standalone API proxy, with the HAProxy that the lab's nodes run."""

import http.client
import http.server
import socket
import ssl
import subprocess
import threading
from concurrent.futures import ThreadPoolExecutor

import jinja2
import pytest

from tests.integration import programs
from tests.timing import GENEROUS_S

TEMPLATE = programs.ROOT / "salt/roles/node/files/apiserver-proxy.cfg.j2"
CREATE_CERTIFICATE = "openssl req -x509 -newkey rsa:2048 -nodes -keyout key -out crt -subj /CN=api"


class ReadyHandler(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        self.send_response(200)
        self.end_headers()


@pytest.fixture
def working_port(tmp_path):
    subprocess.run(CREATE_CERTIFICATE.split(), cwd=tmp_path, check=True)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(tmp_path / "crt", tmp_path / "key")
    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), ReadyHandler) as server:
        server.socket = context.wrap_socket(
            server.socket, server_side=True, do_handshake_on_connect=False
        )
        threading.Thread(target=server.serve_forever, daemon=True).start()
        yield server.server_port
        server.shutdown()


@pytest.fixture
def silent_port():
    """A port with a full backlog, which drops connection attempts like a host that is off."""
    with (
        socket.create_server(("127.0.0.1", 0), backlog=0) as listener,
        socket.create_connection(listener.getsockname()),
    ):
        yield listener.getsockname()[1]


@pytest.fixture
def proxy_port(tmp_path, working_port, silent_port):
    servers = [
        {"name": port, "endpoint": f"127.0.0.1:{port}"} for port in (working_port, silent_port)
    ]
    template = jinja2.Template(TEMPLATE.read_text(), keep_trailing_newline=True)
    text = template.render(servers=servers, authority=tmp_path / "crt")
    path = tmp_path / "proxy.cfg"
    # With an inherited socket, clients can connect before the first health check.
    with socket.create_server(("127.0.0.1", 0)) as listener:
        path.write_text(text.replace("127.0.0.1:7443", f"fd@{listener.fileno()}"))
        command = [*programs.build_haproxy_command(), "-f", path]
        with subprocess.Popen(command, pass_fds=[listener.fileno()]) as process:
            yield listener.getsockname()[1]
            process.kill()


def test_connection_is_retried_if_its_master_is_marked_down_meanwhile(tmp_path, proxy_port):
    context = ssl.create_default_context(cafile=tmp_path / "crt")
    context.check_hostname = False

    def fetch_status(port):
        connection = http.client.HTTPSConnection(
            "127.0.0.1", port, timeout=GENEROUS_S, context=context
        )
        connection.request("GET", "/version")
        with connection.getresponse() as response:
            return response.status

    with ThreadPoolExecutor(4) as pool:
        assert list(pool.map(fetch_status, [proxy_port] * 4)) == [200] * 4
