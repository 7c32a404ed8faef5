"""The preflight copies a file to a real sshd, and runs its script with a stand-in for dnf."""

from __future__ import annotations

import functools
import http.server
import os
import shutil
import sys
import threading
from collections.abc import Iterator
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import pytest

from metalk8s_expand.cluster.config.preflight import CHECK_NAMES
from metalk8s_expand.cluster.config.settings import Settings
from metalk8s_expand.cluster.nodes.presence import Preparation
from metalk8s_expand.deployments.interface.host_profile import PackageSet
from metalk8s_expand.operations.preflight import trials
from metalk8s_expand.operations.preflight.checks.context import Endpoint
from metalk8s_expand.operations.preflight.findings import Finding
from metalk8s_expand.platform.ssh import client
from tests.old_python import python_3_6
from tests.process.metalk8s_expand.conftest import Sshd
from tests.process.metalk8s_expand.operations.preflight.test_hosts import echo_facts, run_preflight
from tests.timing import GENEROUS_S
from tests.unit.metalk8s_expand.operations.preflight.checks import hosts

NODE = hosts.node(node_roles=("node",))
PACKAGES = PackageSet(
    "metalk8s-2.0/redhat/8", {"kubelet": "1.34.3-1", "util-linux": "", "socat": ""}
)
DECLINE = "echo 'Operation aborted.' >&2; exit 1"
UNKNOWN = [("repositories", "unknown")]
FAILED = [("repositories-dnf-failed", "error")]


@dataclass
class Host:
    """A MetalK8s host whose directories are all in ``root``."""

    sshd: Sshd
    root: Path
    port: int

    def install(self, path: str, script: str) -> None:
        (self.root / path).write_text(f"#!/bin/sh\n{script}\n")
        (self.root / path).chmod(0o755)

    def install_dnf(self, install: str = DECLINE, makecache: str = "") -> None:
        self.install("bin/rpm", "echo util-linux kubelet")
        self.install(
            "bin/dnf",
            f"""
            echo "$*" >>{self.root}/calls
            cat {self.root}/cache/*/versionlock.list >{self.root}/locks
            case $1 in makecache) {makecache};; install) {install};; esac
            """,
        )

    def check(
        self,
        name: str,
        scp: str = "eval $SSH_ORIGINAL_COMMAND",
        minion_id: str = "",
        **changes: Any,
    ) -> list[Finding]:
        """Run one check. ``scp`` is what the host does about the old protocol."""
        connections = {f"127.0.0.1:{self.port}": ""}
        facts = {
            "system": hosts.ROCKY["system"],
            "connections": connections,
            "minion_id": minion_id,
        }
        self.sshd.force(
            f"""
            PATH={self.root}/bin:$PATH
            case "$SSH_ORIGINAL_COMMAND" in
            scp*) {scp};;
            rm*) eval "$SSH_ORIGINAL_COMMAND";;
            *keeps_locks*)
                sed 's,"/var/cache","{self.root}/cache",; s,"/etc/dnf/plugins","{self.root}",' |
                eval "$SSH_ORIGINAL_COMMAND";;
            *) cat >/dev/null; {echo_facts(hosts.facts(facts))};;
            esac
            """
        )
        requirements = replace(hosts.LISTS, package_sets={"8": PACKAGES})
        fields = {
            "endpoints": (Endpoint("artifacts", "repository", "127.0.0.1", self.port),),
            "profiles": {"2.0": replace(hosts.METALK8S_PROFILE, requirements=requirements)},
            "etcd_peers": {},
        }
        cluster = replace(hosts.METALK8S, **{**fields, **changes})
        skip = tuple(each for each in CHECK_NAMES if each != name)
        settings = Settings(ssh_timeout=GENEROUS_S, skip=skip)
        result = run_preflight(self.sshd, [NODE], settings, cluster=cluster)
        assert result.unreachable == {}
        assert [*(self.root / "cache").iterdir(), *(self.root / "tmp").iterdir()] == []
        return list(result.findings)


@pytest.fixture
def host(sshd: Sshd, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Host]:
    for name in ("bin", "master", "cache", "tmp", f"{PACKAGES.path}/metalk8s-scality-el8"):
        (tmp_path / name).mkdir(parents=True)
    (tmp_path / "bin/python3").symlink_to(python_3_6() or sys.executable)
    monkeypatch.setattr(client, "DIRECTORY", str(tmp_path / "tmp"))
    handler = functools.partial(http.server.SimpleHTTPRequestHandler, directory=str(tmp_path))
    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), handler) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        yield Host(sshd, tmp_path, server.server_port)
        server.shutdown()


def select_protocol(host: Host, monkeypatch: pytest.MonkeyPatch, option: str) -> None:
    host.install("master/scp", f'exec {shutil.which("scp")} {option} "$@"')
    monkeypatch.setenv("PATH", f"{host.root}/master:{os.environ['PATH']}")


def list_codes(findings: list[Finding]) -> list[tuple[str, str]]:
    return [(finding.code, finding.severity) for finding in findings]


@pytest.mark.parametrize(
    ("option", "scp", "expected"),
    [
        # This sshd has no sftp subsystem.
        ("-s", "eval $SSH_ORIGINAL_COMMAND", [("packages-copy-failed", "error")]),
        ("-O", "eval $SSH_ORIGINAL_COMMAND", []),
        ("-O", "PATH=/nonexistent; scp", [("packages-no-scp", "error")]),
    ],
)
def test_copy_uses_the_protocol_of_the_masters_scp(host, monkeypatch, option, scp, expected):
    select_protocol(host, monkeypatch, option)

    assert list_codes(host.check("packages", scp)) == expected


def test_dropped_connection_does_not_fail_the_copy(host, monkeypatch):
    select_protocol(host, monkeypatch, "-O")

    assert host.check("packages", f"mkdir {host.root}/once || eval $SSH_ORIGINAL_COMMAND") == []


def test_dnf_gets_exact_versions_and_the_locks_that_the_deployment_keeps(host):
    host.install_dnf()
    (host.root / "versionlock.list").write_text("kubelet-0:1.2-1.*\nsocat-0:1.7-1.*\n")
    script = host.root / "ssh-preflight.sh"
    script.write_text("# yum install -y python3.9\n$SUDO yum install -y python3.12\n")

    assert host.check("repositories", pre_flight=str(script)) == []

    _, unlocked, install = map(str.split, (host.root / "calls").read_text().splitlines())
    assert "util-linux" in unlocked
    assert "python3.9" not in install
    assert install[:2] == ["install", "--assumeno"]
    assert install[-3:] == ["python3.12", "kubelet-1.34.3-1", "socat"]
    assert (host.root / "locks").read_text() == "socat-0:1.7-1.*\n"


@pytest.mark.parametrize(
    ("makecache", "install", "expected"),
    [
        ("", "echo Nothing to do.", []),
        ("", "echo 'Error: a cause that nobody knows' >&2; exit 1", [("repositories-dnf-failed", "error")]),
        ("", "echo 'nothing provides socat' >&2; exit 1", [("repositories-none-enabled", "error")]),
        ("echo \"metadata for repo 'os'\" >&2; exit 1", "", [("repositories-unavailable", "error")]),
        ("echo \"metadata for repo 'metalk8s-a': GPG\" >&2; exit 1", "", [("repositories-signature-required", "error")]),
        ("echo \"metadata for repo 'metalk8s-a': 404\" >&2; exit 1", "", UNKNOWN),
        ("echo 'No space left on device' >&2; exit 1", "", UNKNOWN),
        ("", "kill -KILL $$", UNKNOWN),
        ("", "echo 'unrecognized arguments' >&2; exit 2", UNKNOWN),
    ],
)  # fmt: skip
def test_only_a_refusal_of_dnf_blocks_the_node(host, makecache, install, expected):
    host.install_dnf(install, makecache)

    assert list_codes(host.check("repositories")) == expected


def test_lock_that_hides_a_missing_package_is_named_as_the_cause(host):
    refuse = "echo 'filtered out by modular filtering' >&2; exit 1"
    host.install_dnf(f"if test -s {host.root}/locks; then {refuse}; fi")
    (host.root / "versionlock.list").write_text("socat-0:1.7-1.*\n")

    [finding] = host.check("repositories")

    assert list_codes([finding]) == FAILED
    assert "versionlock.list" in str(finding)


@pytest.mark.parametrize(
    ("streams", "error", "expected"),
    [
        ("", "No available modular metadata for modular package", FAILED),
        ("", "Curl error", UNKNOWN),
        ("Enabling module streams:", "Curl error", []),
    ],
)
def test_modular_package_needs_its_metadata(host, streams, error, expected):
    table = rf" container-selinux\n   noarch 2:2.229.0-2.module+el8.10.0+1 os 70 k\n{streams}"
    host.install_dnf(
        f"if test $2 = --assumeno; then printf '{table}'; else echo {error} >&2; exit 1; fi"
    )

    assert list_codes(host.check("repositories")) == expected


@pytest.mark.parametrize(
    ("missing", "expected"),
    [("", []), ("socat", [("repositories-none-enabled", "error")]), ("kubelet-1.34.3-1", UNKNOWN)],
)
def test_repositories_are_found_without_a_directory_index(host, missing, expected):
    (host.root / PACKAGES.path / "index.html").touch()
    metadata = host.root / PACKAGES.path / "metalk8s-scality-el8/repodata"
    metadata.mkdir()
    (metadata / "repomd.xml").write_text("<repomd/>")
    host.install_dnf(f"echo No match for argument: {missing}; exit 1" if missing else DECLINE)

    assert list_codes(host.check("repositories")) == expected
    assert (host.root / "calls").read_text().splitlines()[0].count("--repofrompath") == 1


def test_slow_dnf_is_unknown(host, monkeypatch):
    monkeypatch.setattr(trials, "DNF_TIMEOUT_S", 0.2)
    host.install_dnf(makecache="exec sleep 60")

    assert list_codes(host.check("repositories")) == UNKNOWN


def test_unfamiliar_layout_of_the_repositories_is_unknown(host):
    host.install_dnf("exit 1")
    shutil.rmtree(host.root / PACKAGES.path)

    assert list_codes(host.check("repositories")) == UNKNOWN


def test_output_is_bounded_and_escaped_and_has_no_secrets(host):
    text = r"\033[2J https://ops:s3cret@mirror/s3cret?s3cret %09999d Problem repository: [os]\npassword: s3cret"
    host.install_dnf(f"printf '{text}' 0 >&2; exit 1")

    [finding] = host.check("repositories")

    assert len(finding.found) < 1500
    assert finding.found.isprintable()
    assert "s3cret" not in str(finding)


@pytest.mark.parametrize("name", ["packages", "repositories"])
@pytest.mark.parametrize(("is_complete", "count"), [(True, 0), (False, 1)])
def test_prepared_host_skips_the_trials(host, monkeypatch, name, is_complete, count):
    select_protocol(host, monkeypatch, "-s")
    host.install_dnf("exit 1")
    preparations = {NODE.name: Preparation("2.0", NODE.roles, NODE.address, is_complete)}

    assert len(host.check(name, minion_id=NODE.name, preparations=preparations)) == count


@pytest.mark.parametrize("name", ["packages", "repositories"])
def test_standalone_deployment_has_no_trials(host, monkeypatch, name):
    select_protocol(host, monkeypatch, "-s")
    host.install_dnf("exit 1")

    assert host.check(name, profiles={}) == []
