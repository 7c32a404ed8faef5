"""The host script probes OS repositories on loopback, and the check evaluates its report."""

from __future__ import annotations

import base64
import dataclasses
import http.server
import os
import sys
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from metalk8s_expand.cluster.config.thresholds import Thresholds
from metalk8s_expand.operations.preflight.checks.context import Severity
from metalk8s_expand.operations.preflight.facts_request import build_request
from tests.old_python import list_interpreters
from tests.ports import free_port
from tests.process.metalk8s_expand.platform.remote.test_host_facts import run
from tests.timing import GENEROUS_S
from tests.unit.metalk8s_expand.operations.preflight.checks import hosts
from tests.unit.metalk8s_expand.platform.remote.test_host_facts import ROOTS

INDEX = '<?xml version="1.0"?>\n<repomd xmlns="http://linux.duke.edu/metadata/repo"></repomd>'
REPO_FILE = "/etc/yum.repos.d/os.repo"
DNF_CONF = "/etc/dnf/dnf.conf"
APPSTREAM = "[appstream]\nbaseurl={url}/8/x86_64\n"
EXTRAS = "[extras]\nbaseurl={url}/8/x86_64\n"
CREDENTIALS = "Basic " + base64.b64encode(b"ops:s3cret").decode()


class Mirror(http.server.BaseHTTPRequestHandler):
    """A mirror, a list of mirrors and an HTTP proxy in one."""

    def do_GET(self) -> None:
        url = f"http://{self.headers['Host']}"
        is_authorized = self.headers["Authorization"] == CREDENTIALS
        responses = {
            "/8/x86_64/repodata/repomd.xml": (200, INDEX),
            "/mirrors": (200, f"# mirrors\n{url}/gone/\n{url}/8/x86_64/\n"),
            "/dead-mirrors": (200, f"{url}/gone/\n" * 10),
            "/metalink": (200, f"<metalink><url>{url}/8/x86_64/repodata/repomd.xml</url>"),
            "/portal/repodata/repomd.xml": (200, "<html>Log in</html>"),
            "/busy/repodata/repomd.xml": (503, ""),
            "/private/repodata/repomd.xml": (200, INDEX) if is_authorized else (401, ""),
        }
        is_proxied = self.path.startswith("http://")
        path = self.path.partition("?")[0]
        status, body = (200, INDEX) if is_proxied else responses.get(path, (404, ""))
        self.send_response(status)
        self.end_headers()
        self.wfile.write(body.encode())

    def log_message(self, *arguments: Any) -> None:
        pass


@pytest.fixture(scope="module")
def mirror_url() -> Iterator[str]:
    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), Mirror) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        yield f"http://127.0.0.1:{server.server_port}"
        server.shutdown()


@dataclasses.dataclass
class RockyHost:
    root: Path
    url: str

    def probe(
        self, files: dict[str, str], python: str = sys.executable, timeout: float = GENEROUS_S / 4
    ) -> Any:
        """Write the files, and return the fact that the script reports."""
        closed = f"http://127.0.0.1:{free_port()}"
        files = {"/etc/os-release": 'ID=rocky\nVERSION_ID="8.10"', **files}
        for path, text in files.items():
            target = self.root / path.lstrip("/")
            target.parent.mkdir(parents=True, exist_ok=True)
            target.write_text(text.format(url=self.url, closed=closed, root=self.root))
        sources = {f"/{name}": str(self.root / name) for name in ROOTS}
        request = build_request(hosts.node(), hosts.METALK8S, Thresholds())
        arguments = {
            "repositories": request["repositories"],
            "sources": {**sources, "architecture": "x86_64"},
            "timeout": timeout,
            "seconds": GENEROUS_S,
        }
        return run(arguments, python)["repositories"]

    def check(self, files: dict[str, str], **options: Any) -> list[tuple[str, str]]:
        return hosts.checks(hosts.metalk8s({"repositories": self.probe(files, **options)}))


@pytest.fixture
def rocky(tmp_path: Path, mirror_url: str, monkeypatch: pytest.MonkeyPatch) -> RockyHost:
    for name in list(os.environ):
        if name.lower().endswith("_proxy"):
            monkeypatch.delenv(name)
    (tmp_path / "dnf").touch(mode=0o755)
    monkeypatch.setenv("PATH", str(tmp_path))
    return RockyHost(tmp_path, mirror_url)


def baseos(options: str) -> dict[str, str]:
    return {REPO_FILE: f"[baseos]\n{options}\n{APPSTREAM}{EXTRAS}"}


@pytest.mark.parametrize(
    ("files", "severity"),
    [
        (baseos("baseurl={url}/$releasever/${{basearch}}/"), None),
        (baseos("baseurl={closed}\n  {url}/8/x86_64"), None),
        (baseos('baseurl="{url}/8/x86_64"'), None),
        (baseos("mirrorlist={url}/mirrors"), None),
        (baseos("metalink={url}/metalink"), None),
        (baseos("mirrorlist={closed}\nbaseurl={url}/8/x86_64"), None),
        (baseos("baseurl={url}/private\nusername=ops\npassword=s3cret"), None),
        ({**baseos("baseurl={url}/$site"), "/etc/dnf/vars/site": "8/x86_64\n"}, None),
        ({**baseos("baseurl=file://{root}/dvd"), "/dvd/repodata/repomd.xml": INDEX}, None),
        ({**baseos("baseurl={closed}"), DNF_CONF: "[main]\nproxy={url}"}, None),
        (baseos("baseurl={url}/8/x86_64\n[devel]\nbaseurl={closed}\nenabled=0"), None),
        ({**baseos("baseurl={root}/dvd"), "/dvd/repodata/repomd.xml": INDEX}, None),
        (baseos('baseurl={url}/8/x86_64\nenabled="1"'), None),
        (baseos('baseurl={url}/8/x86_64\n[devel]\nbaseurl={closed}\nenabled="0"'), None),
        # dnf ignores an invalid value, and a repository is enabled by default.
        (baseos("baseurl={url}/8/x86_64\nenabled=1 # site mirror"), None),
        # EPEL's URL has variables that only some distributions define.
        (baseos("metalink={url}/metalink?arch=$basearch&infra=$infra"), None),
        # An unregistered RHEL has this file without any repository.
        ({"/etc/yum.repos.d/redhat.repo": "# Certificate-Based Repositories\n"}, Severity.ERROR),
        ({REPO_FILE: "[metalk8s-scality]\nbaseurl={url}/8/x86_64"}, Severity.ERROR),
        (baseos("baseurl={closed}"), Severity.ERROR),
        (baseos("mirrorlist={closed}"), Severity.ERROR),
        (baseos("baseurl={url}/gone"), Severity.ERROR),
        (baseos("baseurl={url}/portal"), Severity.ERROR),
        (baseos("baseurl=file://{root}/dvd"), Severity.ERROR),
        (baseos("baseurl={url}/8/x86_64\nproxy={closed}"), Severity.ERROR),
        (baseos("baseurl={url}/8/x86_64\n[epel]\nbaseurl={closed}"), Severity.ERROR),
        ({REPO_FILE: "[baseos]\nbaseurl={closed}\nskip_if_unavailable=True"}, Severity.ERROR),
        (baseos("baseurl={closed}\nskip_if_unavailable=True"), Severity.WARNING),
        (baseos("baseurl={url}/busy"), Severity.WARNING),
        (baseos("baseurl={url}/8/x86_64 # no comment for dnf"), Severity.WARNING),
        (baseos("baseurl={url}/private"), Severity.WARNING),
        (baseos("baseurl={url}/$region"), Severity.WARNING),
        (baseos("mirrorlist={url}/gone?repo=$channel"), Severity.WARNING),
        (baseos("mirrorlist={url}/dead-mirrors"), Severity.WARNING),
        (baseos("baseurl={url}/8/x86_64\nproxy=socks5://127.0.0.1:1"), Severity.WARNING),
        (baseos("baseurl={url}/8/x86_64\nsslclientcert={root}/missing.pem"), Severity.WARNING),
        (
            {**baseos("baseurl={closed}"), "/etc/dnf/plugins/amazon-id.conf": "[main]"},
            Severity.WARNING,
        ),
        ({"/etc/pki/consumer/cert.pem": "registered"}, Severity.WARNING),
        (baseos("baseurl={url}/8/x86_64\nenabled=0"), Severity.UNKNOWN),
        ({REPO_FILE: "no section"}, Severity.UNKNOWN),
    ],
    ids=str,
)
def test_severity_depends_on_whether_dnf_would_certainly_fail(
    rocky: RockyHost, files: dict[str, str], severity: str | None
) -> None:
    assert rocky.check(files) == ([("repositories", severity)] if severity else [])


@pytest.mark.parametrize("python", list_interpreters())
@pytest.mark.slow
def test_every_python_probes_repositories(rocky: RockyHost, python: str) -> None:
    fact = rocky.probe(baseos("baseurl={closed}"), python)
    problems = {item["id"]: item["problem"] for item in fact["enabled"]}
    assert problems == {"baseos": "connection refused", "appstream": "", "extras": ""}


def test_extras_is_required_except_on_rhel(rocky: RockyHost) -> None:
    files = {REPO_FILE: "[baseos]\nbaseurl={url}/8/x86_64\n" + APPSTREAM}
    facts = {"repositories": rocky.probe(files)}
    assert hosts.checks(hosts.metalk8s(facts)) == [("repositories", Severity.UNKNOWN)]
    assert hosts.checks(hosts.metalk8s({**facts, "system": {"id": "rhel", "version": "9"}})) == []


def test_silent_mirror_is_a_warning(rocky: RockyHost, silent_port: int) -> None:
    files = {REPO_FILE: f"[baseos]\nbaseurl=http://127.0.0.1:{silent_port}"}
    assert rocky.check(files, timeout=0.2) == [("repositories", Severity.WARNING)]


def test_credentials_in_urls_are_used_but_not_reported(rocky: RockyHost) -> None:
    url = rocky.url.replace("//", "//ops:s3cret@")
    fact = rocky.probe(baseos(f"baseurl={url}/private\n[other]\nbaseurl={url}/gone"))
    assert [item["id"] for item in fact["enabled"] if item["problem"]] == ["other"]
    assert "s3cret" not in repr(fact)


def test_deployed_node_without_repositories_is_a_warning(rocky: RockyHost) -> None:
    host = hosts.metalk8s({"repositories": rocky.probe({}), "minion_id": hosts.NAME})
    assert hosts.checks(host) == [("repositories", Severity.WARNING)]


def test_host_without_dnf_is_reported_by_os_alone(rocky: RockyHost) -> None:
    (rocky.root / "dnf").unlink()
    facts = {"repositories": rocky.probe({})}
    debian = {"system": {"id": "debian", "version": "13"}}
    assert hosts.checks(hosts.metalk8s({**facts, **debian})) == [("os", Severity.ERROR)]
    assert hosts.checks(hosts.metalk8s(facts)) == [("repositories", Severity.UNKNOWN)]


def test_standalone_deployment_does_not_probe_repositories() -> None:
    assert "repositories" not in build_request(hosts.node(), hosts.CLUSTER, Thresholds())
