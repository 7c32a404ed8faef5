"""The script that clears a stale etcd Pod, with real files and processes."""

from __future__ import annotations

import json
import subprocess
import sys

import pytest

from metalk8s_expand.platform.remote import clear_etcd

PEER_URL = "https://192.0.2.2:2380"
FLAG = f"--initial-advertise-peer-urls={PEER_URL}"


@pytest.fixture
def host(tmp_path, monkeypatch):
    """Return a directory with a manifest and a member's data, as after a failed deployment."""
    (tmp_path / "etcd.yaml").write_text(f"command:\n  - etcd\n  - {FLAG}\n")
    (tmp_path / "data" / "member" / "wal").mkdir(parents=True)
    monkeypatch.setattr(clear_etcd, "MANIFEST", str(tmp_path / "etcd.yaml"))
    monkeypatch.setattr(clear_etcd, "DATA_DIRECTORY", str(tmp_path / "data"))
    monkeypatch.setattr(clear_etcd, "RESTART_KUBELET", ("touch", str(tmp_path / "restarted")))
    monkeypatch.setattr(clear_etcd, "POLL_INTERVAL_S", 0.01)
    monkeypatch.setattr(clear_etcd, "STOP_TIMEOUT_S", 0.1)
    return tmp_path


def run(capfd, peer_url=PEER_URL):
    clear_etcd.main(peer_url)
    return json.loads(capfd.readouterr().out.removeprefix("\n" + clear_etcd.MARK))


def test_pod_is_removed_and_its_data_is_kept_aside(host, capfd):
    assert run(capfd)["error"] == ""

    assert not (host / "etcd.yaml").exists()
    assert not (host / "data" / "member").exists()
    assert len(list(host.glob("data/stale-*/member/wal"))) == 1
    assert (host / "restarted").exists()


def test_clean_host_keeps_its_kubelet(host, capfd):
    run(capfd)
    (host / "restarted").unlink()

    assert run(capfd) == {"changes": [], "error": ""}

    assert not (host / "restarted").exists()


def test_pod_of_another_peer_url_is_left_alone(host, capfd):
    response = run(capfd, "https://192.0.2.9:2380")

    assert response["error"]
    assert response["is_other_member"]
    assert (host / "etcd.yaml").exists()
    assert (host / "data" / "member").exists()


def test_data_stays_while_etcd_is_running(host, capfd):
    command = [sys.executable, "-c", "print(flush=True); input()", FLAG]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as etcd:
        etcd.stdout.readline()
        response = run(capfd)
        etcd.communicate(b"\n")

    assert response["error"]
    assert response["changes"] == [f"removed {host / 'etcd.yaml'}"]
    assert not response["is_other_member"]
    assert (host / "data" / "member").exists()


def test_failed_restart_of_the_kubelet_is_repeated(host, capfd, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr(clear_etcd, "RESTART_KUBELET", ("false",))
        assert run(capfd)["error"]

    assert run(capfd)["error"] == ""
    assert (host / "restarted").exists()
