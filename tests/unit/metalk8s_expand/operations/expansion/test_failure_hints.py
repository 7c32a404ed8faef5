"""The advice for a failed deployment matches the first problem, or is general."""

from __future__ import annotations

from typing import Any

import pytest

from metalk8s_expand.deployments.metalk8s.deployment import TRAITS
from metalk8s_expand.operations.expansion.failure_hints import explain_failure
from metalk8s_expand.platform.errors import DeployError
from metalk8s_expand.platform.messages import Hint, to_notice
from metalk8s_expand.platform.salt import orchestration_result


def read_hint(result):
    _, hint = explain_failure(result, "w-1", "7", TRAITS.failure_rules)
    return hint.text


def failed(comment: str, number: int = 0, **more: Any) -> dict[str, Any]:
    return {"result": False, "comment": comment, "__run_num__": number, **more}


def orchestrate(state: dict[str, Any]) -> dict[str, Any]:
    return {"data": {"master": {"salt_|-Deploy_|-Deploy_|-state": state}}, "retcode": 1}


def fail_on(minion: str, states: dict[str, Any]) -> dict[str, Any]:
    changes = {"out": "highstate", "ret": {minion: states}}
    return orchestrate(failed(f"Run failed on minions: {minion}", changes=changes))


@pytest.mark.parametrize(
    ("comment", "advice"),
    [
        ("Error: Failed to download metadata for repo 'appstream': Cannot download repomd.xml", "dnf makecache --repo=appstream"),
        ("Errors during downloading metadata for repository 'metalk8s-saltstack':\n - Curl error (7)", "--selector=app=repositories"),
        ("Failed to download metadata for repo 'baseos': [Errno 28] No space left on device", "df -h --output=target,avail,iavail"),
        ("Disk Requirements:\n At least 38MB more space needed on the /usr filesystem.", "df -h --output=target,avail,iavail"),
        ("Problem: nothing provides container-selinux needed by containerd", "dnf repolist --all"),
        ("All matches were filtered out by exclude filtering for argument: kubelet\nError: Unable to find a match: kubelet", "/etc/dnf /etc/yum.repos.d"),
        ("package a-1 is filtered out by modular filtering\n - package a-2 is filtered out by exclude filtering", "/etc/dnf /etc/yum.repos.d"),
        ("Error: No available modular metadata for modular package", "dnf module list"),
        ("Error: Unable to find a match: kubelet-1.34.3", "dnf repolist --all"),
        ("[Errno 30] Read-only file system: '/etc/kubernetes'", "dmesg --level=err,crit"),
        ("problem with installed package a-1~rc1", "dnf remove 'a-1~rc1'"),
        ("Failed to pull image", "--selector=app=repositories"),
    ],
)  # fmt: skip
def test_message_of_a_state_on_the_node(comment: str, advice: str) -> None:
    result = fail_on("w-1", {"pkg_|-a_|-a_|-installed": failed(comment)})
    assert read_hint(result).endswith(advice)


@pytest.mark.parametrize(
    ("stderr", "advice"),
    [
        ("Node w-1: Package docker-ce-20.10.7 conflicts with MetalK8s", "dnf remove docker-ce-20.10.7"),
        ("Node w-1: Service firewalld conflicts with MetalK8s", "on w-1: systemctl disable --now firewalld"),
        ("x should be listening on 0.0.0.0:9100 but 'nginx' (PID: 812) listens on it", "systemctl status 812"),
        ("(/var) has ftype=0", "/etc/fstab"),
    ],
)  # fmt: skip
def test_failed_check_of_metalk8s(stderr: str, advice: str) -> None:
    changes = {"w-1": {"retcode": 1, "stderr": stderr}}
    result = orchestrate(failed("Running function failed on minions: w-1", changes=changes))
    assert read_hint(result).endswith(advice)


@pytest.mark.parametrize(
    "text", ["Minion 'w-1' key has not been accepted", "Minion failed to respond after 10 retries"]
)
def test_minion_that_does_not_reach_the_master(text: str) -> None:
    result = orchestrate(failed("Runner function failed.", changes={"return": text}))
    assert "TCP 4505 and 4506" in read_hint(result)


@pytest.mark.parametrize(
    "result", [fail_on("w-1", False), orchestrate(failed("No minions responded"))]
)
def test_host_that_lost_power(result: object) -> None:
    assert read_hint(result).startswith("check that w-1 is powered on")


def test_advice_is_for_the_first_failure_and_for_its_minion() -> None:
    states = {
        "pkg_|-a_|-a_|-installed": failed("No space left on device", 2),
        "service_|-Run it_|-kubelet_|-running": failed("Service is dead", 1),
    }
    problems, hint = explain_failure(fail_on("bootstrap", states), "w-1", "7", TRAITS.failure_rules)
    assert problems[0].text.index("is dead") < problems[0].text.index("No space")
    assert hint.text.endswith("on bootstrap: journalctl --unit kubelet --lines 30")


def test_failure_in_a_nested_orchestration() -> None:
    inner = fail_on("w-1", {"service_|-a_|-containerd_|-running": failed("is dead")})
    result = orchestrate(failed("Runner failed", changes={"return": inner}))
    assert "--unit containerd" in read_hint(result)


@pytest.mark.parametrize("result", [orchestrate(failed("KeyError: 'x'")), ["Rendering failed"]])
def test_unknown_cause_gets_no_specific_advice(result: object) -> None:
    assert read_hint(result).endswith("salt-run jobs.lookup_jid 7")


def test_hint_of_our_own_state_is_printed_once() -> None:
    error = DeployError(
        "cannot import", problems=[to_notice("/var is full")], hint="free space: df"
    )
    result = orchestrate(failed(str(error), error=error.as_dict()))
    problem = "state 'Deploy': cannot import: /var is full"
    assert explain_failure(result, "w-1", "7", TRAITS.failure_rules) == (
        [to_notice(problem)],
        Hint("free space: df"),
    )
    # Other callers have no place for a hint but the message.
    assert orchestration_result.find_problems(result) == [to_notice(f"{problem}; free space: df")]


@pytest.mark.parametrize(
    "error", ["[Errno 28] No space left on device", "[Errno 30] Read-only file system"]
)
def test_file_system_error_of_a_runner_is_not_blamed_on_the_node(error: str) -> None:
    result = orchestrate(failed("Runner function failed.", changes={"return": f"OSError: {error}"}))
    assert " on the Salt master; " in read_hint(result)


@pytest.mark.parametrize(
    "result",
    [
        orchestrate(failed("no space left on device")),
        orchestrate(failed("installing package kubelet needs 20MB on the /usr filesystem")),
        fail_on("w-1", {"file_|-a_|-a_|-managed": failed("[Errno 28] No space left on device")}),
        fail_on("w-1", ["OSError: [Errno 28] No space left on device"]),
    ],
)
def test_full_disk_of_a_node_is_not_blamed_on_the_master(result: object) -> None:
    assert read_hint(result).startswith("free space or inodes on w-1; ")


DOWNLOADS = "(1/9): kubelet-1.34.3.x86_64.rpm   5.1 MB/s |  15 MB   00:02\n" * 50
CONFLICT = "Error:\n Problem: problem with installed package podman-4:4.9.4-1.el8.x86_64\n"


@pytest.mark.parametrize(
    "state",
    [
        failed(f"Check availability failed:\n{DOWNLOADS}{'-' * 80}\n{CONFLICT}{DOWNLOADS}"),
        failed('Command "yum" run', changes={"retcode": 1, "stdout": "", "stderr": CONFLICT}),
    ],
)
def test_error_of_dnf_is_quoted_without_its_progress(state) -> None:
    result = fail_on("w-1", {"cmd_|-a_|-a_|-run": state})

    [problem], hint = explain_failure(result, "w-1", "7", TRAITS.failure_rules)

    assert ("podman" in problem.text, "MB/s" in problem.text) == (True, False)
    assert hint.text.endswith("dnf remove podman-4:4.9.4-1.el8.x86_64")


@pytest.mark.parametrize(
    ("job_return", "text"),
    [({"retcode": 1, "stderr": "scp: not found"}, "scp: not found"), (None, "did not return")],
)
def test_output_of_salt_ssh_comes_from_its_own_job(job_return, text) -> None:
    result = orchestrate(failed("Run failed", changes={"ret": {"w-1": False}}, __jid__="8"))

    orchestration_result.restore_ssh_output(result, {"8": job_return}.get)

    assert text in orchestration_result.find_problems(result)[0].text


def test_environment_of_a_missing_program_is_not_quoted() -> None:
    context = {"env": {"https_proxy": "http://user:secret@proxy\n"}, "bg": False}
    comment = f"Unable to run command 'xfs_info' with the context '{context}', reason: not found"

    [problem], _ = explain_failure(orchestrate(failed(comment)), "w-1", "7", TRAITS.failure_rules)

    assert problem.text.endswith("'xfs_info', reason: not found")


def test_other_minion_in_blackout() -> None:
    returns = {"w-1": True, "w-2": "ERROR executing 'mine.update': Minion in blackout mode. Set"}
    state = failed("Running function mine.update failed on minions: w-2", changes={"ret": returns})
    assert read_hint(orchestrate(state)).endswith("salt --list w-2 saltutil.refresh_pillar")
