"""Test the script that reads a host's logs, using fake log files and systemd commands."""

from __future__ import annotations

import shutil
import sys
import threading
from pathlib import Path

import hypothesis
import mock
import pytest
from hypothesis import strategies as st

from metalk8s_expand.platform.remote import read_logs, reset_host
from tests.old_python import python_3_6
from tests.timing import HANG_S, does_not_hang
from tests.unit.metalk8s_expand.platform.remote.failed_host import RECORDED, FailedHost

HASH = "0123456789abcdef0123456789abcdef"


def list_interpreters() -> list[str]:
    """Return the current Python and, if it is installed, the oldest one that a host may have."""
    oldest = python_3_6()
    return [sys.executable, *([str(oldest)] if oldest else [])]


@pytest.fixture
def host(tmp_path: Path) -> FailedHost:
    return FailedHost(tmp_path)


@pytest.mark.parametrize("python", list_interpreters())
def test_failed_unit_names_command_and_drop_in(python: str, host: FailedHost) -> None:
    minion, kubelet, containerd, pods = host.read_logs(python)
    assert kubelet["state"] == [
        "kubelet is not running: activating (auto-restart), result: exit-code",
        "ExecStartPre=/usr/bin/test -e /srv/site/ready: exited, status 1",
        "local drop-in: /etc/systemd/system/kubelet.service.d/99-site.conf",
    ]
    assert (minion["state"], containerd["state"], pods["part"]) == ([], [], "static Pods")


def test_failure_is_detected_while_the_unit_restarts(host: FailedHost) -> None:
    shutil.copy(RECORDED / "kubelet.starting", host.directory)
    assert "ExecStartPre=/usr/bin/test" in host.read_log("kubelet")["state"][1]
    assert (host.directory / "kubelet.once").exists()


def test_drop_ins_of_distribution_and_deployment_are_not_listed(host: FailedHost) -> None:
    drop_ins = "/etc/systemd/system/kubelet.service.d"
    host.replace(
        "kubelet.show",
        f"DropInPaths={drop_ins}",
        f"DropInPaths=/usr/lib/systemd/system/service.d/10-timeout-abort.conf {drop_ins}/09-standalone.conf {drop_ins}/10-metalk8s.conf {drop_ins}",
    )
    assert host.read_log("kubelet")["state"][2:] == [f"local drop-in: {drop_ins}/99-site.conf"]


def test_deployment_writes_the_drop_ins_that_a_reset_deletes() -> None:
    written = {Path(path).name for path in reset_host.PATHS if ".service.d/" in path}
    assert written == set(read_logs.DEPLOYMENT_DROP_INS)


def test_restart_loop_appears_once(host: FailedHost) -> None:
    kubelet = host.read_log("kubelet")
    journal = (host.directory / "kubelet.journal").read_text(encoding="utf-8").splitlines()
    # The first nine lines are no whole turn of the cycle.
    assert kubelet["lines"][:-5] == journal[:9]
    assert kubelet["lines"][-5:] == journal[-5:]
    assert min(kubelet["times"][-5:]) > 10
    assert sum(kubelet["times"]) == len(journal)


def test_informational_lines_are_dropped_if_another_unit_has_failed(host: FailedHost) -> None:
    minion, _, containerd, _ = host.read_logs()
    assert containerd["lines"] == [
        "2026-12-23T01:37:03+00:00 cp-2 systemd[1]: Starting containerd.service - containerd, the container runtime..."
    ]
    assert containerd["left_out"] == 76
    assert not [line for line in minion["lines"] if "[INFO " in line or line == "New file"]
    assert "Job for kubelet.service failed because the control process exited with error code." in minion["lines"]  # fmt: skip


WARNING = (
    '2026-12-23T01:40:28+00:00 cp-2 containerd[2031]: time="2026-12-23T01:40:28.099727974Z" level=warning'
    ' msg="cleaning up after shim disconnected" id=d60b namespace=k8s.io'
)


def test_start_of_containerd_hides_no_warning(host: FailedHost) -> None:
    """All units are running, and containerd's startup messages follow the warning."""
    shutil.copy(host.directory / "containerd.show", host.directory / "kubelet.show")
    start = (host.directory / "containerd.journal").read_text(encoding="utf-8")
    assert len(host.read_log("containerd")["lines"]) == 50
    host.write("containerd.journal", f"{WARNING}\n{start}")
    containerd = host.read_log("containerd")
    assert (containerd["lines"][0], len(containerd["lines"])) == (WARNING, 2)
    assert "[INFO " in host.read_log("minion")["lines"][0]


def test_host_without_systemd_still_returns_logs(host: FailedHost) -> None:
    host.write(
        "bin/systemctl", "#!/bin/sh\necho 'System has not been booted with systemd' >&2; exit 1\n"
    )
    minion, kubelet, containerd, _ = host.read_logs(lines=1000)
    assert [minion["state"], kubelet["state"], containerd["state"]] == [[], [], []]
    assert "[INFO " in minion["lines"][0]
    assert len(containerd["lines"]) == 77
    assert kubelet["lines"]


def test_private_key_is_not_folded(host: FailedHost) -> None:
    """The receiver needs every line of the key in order to redact it."""
    key = ["-----BEGIN RSA PRIVATE KEY-----", "A" * 64, "A" * 64, "-----END RSA PRIVATE KEY-----"]
    host.append("minion.log", *key)
    minion = host.read_log("minion", lines=4)
    assert (minion["lines"], minion["times"]) == (["private key [left out]"], [1] * 4)


def test_last_lines_are_kept(host: FailedHost) -> None:
    host.write("minion.log", "one\ntwo\n")
    minion = host.read_log("minion", lines=1)
    assert (minion["lines"], minion["cut"], minion["problem"]) == (["two"], True, None)


def test_newest_log_of_each_container_of_static_pods(host: FailedHost) -> None:
    host.write(f"pods/kube-system_etcd-cp-2_{HASH}/etcd/9.log", "old\n")
    host.write(f"pods/kube-system_etcd-cp-2_{HASH}/etcd/10.log", "new\n")
    host.write(f"pods/kube-system_etcd-cp-1_{HASH}/etcd/0.log", "other node\n")
    host.write("pods/default_web-cp-2_1b4e28ba-2fa1-11d2-883f-0016d3cca427/web/0.log", "user\n")
    [part] = host.read_logs()[3:]
    assert (part["part"], part["lines"]) == ("etcd-cp-2/etcd", ["new"])


def test_only_whole_lines_from_the_end_of_a_large_file_are_returned(host: FailedHost) -> None:
    lines = [f"{'x' * 500} {n:04}".translate(str.maketrans("0123456789", "ghijklmnop")) for n in range(2000)]  # fmt: skip
    host.write("minion.log", "\n".join(lines))
    part = host.read_log("minion", lines=1000)
    assert (part["lines"], part["cut"]) == (lines[-(32768 // 505) :], True)
    assert set(read_logs.read_file("", str(host.directory / "minion.log"))["lines"]) <= set(lines)


def test_log_without_lines_says_why(host: FailedHost) -> None:
    (host.directory / "minion.log").unlink()
    host.write("bin/journalctl", '#!/bin/sh\n[ "$2" != kubelet ] || { echo refused >&2; exit 1; }')
    problems = [part["problem"] for part in host.read_logs()[:3]]
    assert problems == ["No such file or directory", "refused", "the log is empty"]


def test_hung_log_does_not_delay_the_others(
    host: FailedHost, monkeypatch: pytest.MonkeyPatch
) -> None:
    host.write("minion.log", "up\n")
    host.write("bin/journalctl", f"#!/bin/sh\nexec {shutil.which('sleep')} {HANG_S}")
    (host.directory / "bin/systemctl").unlink()
    monkeypatch.setenv("PATH", str(host.directory / "bin"))
    monkeypatch.setattr(read_logs, "MINION_LOG", str(host.directory / "minion.log"))
    monkeypatch.setattr(read_logs, "TIMEOUT_S", 2)
    released = threading.Event()
    with (
        mock.patch.object(read_logs, "read_static_pods", lambda _: released.wait(HANG_S)),
        does_not_hang(),
    ):
        minion, *others = read_logs.collect_logs({"lines": 5, "node": ""})
    released.set()
    assert minion["lines"] == ["up"]
    assert ["timed out" in part["problem"] for part in others] == [True] * 3


@hypothesis.given(st.lists(st.sampled_from(["a 1", "a 2", "b", "c"]), max_size=40))
def test_every_line_is_counted_once(rows: list[str]) -> None:
    lines, times = read_logs.fold_repeats(rows)
    assert (len(times), sum(times)) == (len(lines), len(rows))
    assert {line[0] for line in lines} == {row[0] for row in rows}
    rest = iter(rows)
    assert all(line in rest for line in lines), "the order of the log is preserved"
