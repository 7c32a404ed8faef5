"""Use the extension as an operator does on MetalK8s 133, whose master runs Salt 3002.9.

The tests share one master. Each test that adds a worker has a worker of its own.
"""

from __future__ import annotations

import json
import os
import pty
import re
import select
import shutil
import signal
import subprocess
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

import psutil
import pytest
import yaml

from bundle import build_3002
from metalk8s_expand.commands.lifecycle import CONFIRMATION_PROMPT
from tests.documented import DOCS
from tests.functional.bootstrap_host import ENVIRONMENT, OLD_VERSION
from tests.integration import old_master
from tests.integration.old_master import DECLARATION, SALTENV, OldMaster
from tests.timing import GENEROUS_S, eventually

VERSION_LABEL = "metalk8s.scality.com/version"
# No test adds this worker or creates its Node.
NEVER_ADDED = "w-9"

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(os.geteuid() != 0, reason="needs root, for namespaces"),
]


@pytest.fixture(scope="module")
def installed(
    programs: dict[str, Path], tmp_path_factory: pytest.TempPathFactory
) -> Iterator[OldMaster]:
    """Start a master and install the archive on it."""
    base = tmp_path_factory.mktemp("old")
    with old_master.started(build_3002.build(base), programs, base) as started:
        result = started.host.run(started.installer, timeout=900)
        assert result.returncode == 0, result.stdout + result.stderr
        yield started


@pytest.fixture
def master(installed: OldMaster) -> OldMaster:
    """Return the master, with a declaration of one worker that is not in the cluster."""
    installed.declare(NEVER_ADDED)
    return installed


def orchestrate(master: OldMaster, sls: str, *arguments: str) -> tuple[int, list[dict[str, Any]]]:
    """Run an orchestration; return its exit code and the results of its states."""
    code, document = master.run("state.orchestrate", sls, f"saltenv={SALTENV}", *arguments)
    [states] = document["data"].values()
    assert isinstance(states, dict), states
    return code, sorted(states.values(), key=lambda state: state["__run_num__"])


def serve(master: OldMaster, name: str, text: str) -> None:
    """Add an operator's SLS to the saltenv."""
    master.host.path(f"/srv/scality/{SALTENV}/salt/{name}.sls").write_text(text)


def answer_on_terminal(master: OldMaster, answer: bytes) -> tuple[int, Any, str]:
    """Run ``expand confirm=True`` on a terminal; return its exit code, result and screen."""
    leader, follower = pty.openpty()
    command = master.command("metalk8s_expand.expand", "confirm=True", setsid=["--ctty"])
    with subprocess.Popen(
        command, stdin=follower, stdout=subprocess.PIPE, stderr=follower, env=ENVIRONMENT,
    ) as process:  # fmt: skip
        os.close(follower)
        screen = b""
        has_answered = False
        # Linux reports a closed terminal as an I/O error.
        with suppress(OSError):
            while select.select([leader], [], [], GENEROUS_S)[0]:
                screen += os.read(leader, 4096)
                if not has_answered and CONFIRMATION_PROMPT.encode() in screen:
                    has_answered = True
                    os.write(leader, answer)
        os.close(leader)
        stdout, _ = process.communicate(timeout=GENEROUS_S)
    assert has_answered, screen + stdout
    return process.returncode, json.loads(stdout), screen.decode()


def has_exited(process: psutil.Process) -> bool:
    # The host's first process does not reap orphans.
    try:
        return bool(process.status() == psutil.STATUS_ZOMBIE)
    except psutil.NoSuchProcess:
        return True


def is_stopped(process: psutil.Process) -> bool:
    return bool(process.status() == psutil.STATUS_STOPPED)


def read_documented_arguments(section: str) -> dict[str, list[str]]:
    """Return the named arguments of each function in a section of the reference."""
    text = (DOCS / "reference.md").read_text().partition(f"\n## {section}\n")[2]
    signature = re.compile(r"^(?:\* )?`(?:metalk8s_expand\.)?([\w.]+)\((.*?)\)`", re.MULTILINE)
    return {
        name if "." in name else f"metalk8s_expand.{name}": re.findall(r"(?:^|, )(\w+)", arguments)
        for name, arguments in signature.findall(text.partition("\n## ")[0])
    }


def test_master_runs_salt_3002_on_python_3_6(master: OldMaster) -> None:
    _, versions = master.run("salt.cmd", "test.versions_information")
    assert versions["Salt Version"]["Salt"] == "3002.9"
    assert versions["Dependency Versions"]["Python"].startswith("3.6.")


@pytest.mark.parametrize(
    ("section", "lister"),
    [
        ("Functions", "sys.runner_argspec"),
        ("States", "sys.state_argspec"),
        ("Execution module", "sys.argspec"),
    ],
)
def test_documented_functions_exist_with_their_arguments(
    master: OldMaster, section: str, lister: str
) -> None:
    documented = read_documented_arguments(section)
    _, loaded = master.run("salt.cmd", lister, "metalk8s_expand*")
    arguments = {name: signature["args"] or [] for name, signature in loaded.items()}
    assert documented
    assert {name: arguments.get(name) for name in documented} == documented


def test_documented_sls_and_reactor_files_are_served(master: OldMaster) -> None:
    text = (DOCS / "automate.md").read_text() + (DOCS / "reactor.md").read_text()
    orchestrations = re.findall(r"state\.orchestrate ([\w.]+)", text)
    reactors = re.findall(r"salt://([\w./]+)", text)
    _, served = master.run("fileserver.file_list", f"saltenv={SALTENV}")
    assert orchestrations and reactors
    assert {*(sls.replace(".", "/") + ".sls" for sls in orchestrations), *reactors} <= set(served)


def test_kubeconfig_without_ca_uses_the_trust_store_of_the_master(master: OldMaster) -> None:
    code = "import ssl; print(ssl.get_default_verify_paths().openssl_cafile)"
    path = master.host.run(*master.host.in_container("python3.6", "-c", code)).stdout.strip()
    store = master.host.path(path)
    store.parent.mkdir(parents=True, exist_ok=True)
    pki = master.host.path("/etc/kubernetes/pki")
    original = (pki / "admin.conf").read_text()
    kubeconfig = yaml.safe_load(original)
    del kubeconfig["clusters"][0]["cluster"]["certificate-authority"]
    (pki / "admin.conf").write_text(json.dumps(kubeconfig))
    try:
        _, untrusted = master.run("metalk8s_expand.plan")
        shutil.copy(pki / "ca.crt", store)
        _, trusted = master.run("metalk8s_expand.plan")
    finally:
        (pki / "admin.conf").write_text(original)
        store.unlink(missing_ok=True)
    assert "CERTIFICATE_VERIFY_FAILED" in untrusted["error"]["text"]
    assert trusted["retcode"] == 0, trusted


def test_minion_loads_synced_modules_without_errors(master: OldMaster) -> None:
    command = master.host.in_container("salt", "--out=json", "boot", "sys.list_functions")
    functions = json.loads(master.host.run(*command).stdout)["boot"]
    assert {"metalk8s_expand_host.logs", "metalk8s.minions_by_role"} <= set(functions)
    lines = master.host.path("/var/log/salt/minion").read_text().splitlines()
    # The minion may log that the master is down, because the installer restarts it.
    errors = [line for line in lines if "[ERROR" in line and "master" not in line.lower()]
    assert errors == []


@pytest.mark.parametrize(
    "arguments",
    [
        ("expand", "dry_run=maybe"),
        pytest.param(("expand", "dry_rnu=True"), marks=pytest.mark.full),
        pytest.param(("check_ssh", "w-77"), marks=pytest.mark.full),
        pytest.param(("add_node",), marks=pytest.mark.full),
    ],
    ids=" ".join,
)
def test_wrong_input_exits_with_2(master: OldMaster, arguments: tuple[str, ...]) -> None:
    code, result = master.run(f"metalk8s_expand.{arguments[0]}", *arguments[1:])
    assert (code, result["retcode"], result["error"]["type"]) == (2, 2, "SettingsError"), result


def test_typo_in_declaration_breaks_only_our_commands(master: OldMaster) -> None:
    master.host.path(DECLARATION).write_text("metalk8s_expand:\n  nodes: {w-1: [\n")
    _, master_id = master.run("config.get", "id")
    assert master.run("pillar.show_pillar", master_id) == (0, {})
    code, result = master.run("metalk8s_expand.plan")
    assert code == 2
    assert result["error"]["problems"][0].startswith(DECLARATION)


def test_declaration_can_use_grains(master: OldMaster) -> None:
    declaration = master.host.path(DECLARATION)
    condition = "{% if grains.kernel == 'Linux' %}\n"
    declaration.write_text(condition + declaration.read_text() + "\n{% endif %}\n")
    code, plan = master.run("metalk8s_expand.plan")
    assert code == 0, plan
    assert [wave["nodes"] for wave in plan["waves"]] == [[NEVER_ADDED]]


def test_plan_is_printed_by_our_outputter(master: OldMaster) -> None:
    assert (
        "Plan: 1 " in master.host.salt_run("metalk8s_expand.plan", "--out=metalk8s_expand").stdout
    )


def test_status_shows_the_cluster_and_the_vulnerability(master: OldMaster) -> None:
    code, status = master.run("metalk8s_expand.status")
    assert code == 0, status
    assert status["overview"]["etcd"]["unknown"] is None
    assert "CVE-2024-38822" in json.dumps(status)


@pytest.mark.full
def test_manifest_is_yaml(master: OldMaster) -> None:
    manifest = yaml.safe_load(master.host.salt_run("metalk8s_expand.manifest", NEVER_ADDED).stdout)
    assert manifest["metadata"]["labels"][VERSION_LABEL] == OLD_VERSION


@pytest.mark.full
def test_register_creates_a_cordoned_node_once(master: OldMaster) -> None:
    master.declare("w-8")
    code, result = master.run("metalk8s_expand.register", "w-8")
    assert (code, bool(result["changes"])) == (0, True)
    assert (master.cluster.kube.node("w-8") or {})["spec"]["unschedulable"] is True
    assert master.run("metalk8s_expand.register", "w-8")[1]["changes"] == []


def test_logs_come_from_the_minion(master: OldMaster) -> None:
    code, logs = master.run("metalk8s_expand.logs", "boot")
    assert (code, logs.get("over")) == (0, "salt"), logs


@pytest.mark.full
def test_check_ssh_reaches_the_host(master: OldMaster) -> None:
    code, result = master.run("metalk8s_expand.check_ssh")
    assert (code, list(result["reached"])) == (0, [NEVER_ADDED]), result


@pytest.mark.full
def test_runner_is_documented(master: OldMaster) -> None:
    text = master.host.salt_run("-d", "metalk8s_expand").stdout
    assert "salt-run metalk8s_expand.expand confirm=True" in text
    assert "metalk8s_expand.remove_node:" in text


def test_launcher_suggests_commands_in_its_own_form(master: OldMaster) -> None:
    result = master.host.run("metalk8s-expand", "plan")
    assert (result.returncode, "metalk8s-expand expand plan=" in result.stdout) == (0, True), result


def test_expand_deploys_a_worker_once(master: OldMaster) -> None:
    master.declare("w-1")
    code, report = master.run("metalk8s_expand.expand")
    assert (code, report.get("ok")) == (0, True), report
    assert master.is_in_service("w-1")
    assert master.run("metalk8s_expand.expand")[0] == 0
    assert master.deployments("w-1") == 1


def test_states_predict_changes_in_test_mode(master: OldMaster) -> None:
    states = {
        "metalk8s_expand.expanded": {"nodes": NEVER_ADDED},
        "metalk8s_expand.added": {"name": NEVER_ADDED},
    }
    serve(master, "own", json.dumps({state: {state: [states[state]]} for state in states}))
    _, results = orchestrate(master, "own", "test=True")
    assert [(state["result"], bool(state["changes"])) for state in results] == [(None, True)] * 2, (
        results
    )
    assert master.cluster.kube.node(NEVER_ADDED) is None


def test_shipped_sls_merges_its_arguments(master: OldMaster) -> None:
    with master.host.path(old_master.DECLARATION).open("r+") as file:
        pillar = {**json.load(file), "metalk8s_expand_run": {"dry_run": True, "nodes": "w-9"}}
        file.seek(0)
        json.dump(pillar, file)
    given = {"nodes": NEVER_ADDED, "accept_loss": "ci", "drain_timeout_s": 5}

    _, [state] = orchestrate(
        master, "metalk8s_expand.expand", f"pillar={json.dumps({'metalk8s_expand_run': given})}"
    )

    assert (state["result"], list(state["changes"])) == (None, [NEVER_ADDED]), state


def test_lost_selection_is_rejected(master: OldMaster) -> None:
    expanded = "metalk8s_expand.expanded"
    states = {NEVER_ADDED: {expanded: []}, "Add them": {expanded: [{"nodes": None}]}}
    serve(master, "own", json.dumps(states))

    _, results = orchestrate(master, "own", "test=True")
    results.append(master.host.call_api(client="runner", fun="metalk8s_expand.plan", nodes=None))

    assert [result["error"]["code"] for result in results] == ["invalid-argument"] * 3


def test_defaults_that_a_reactor_fills_in_are_not_null(master: OldMaster) -> None:
    _, loaded = master.run("salt.cmd", "sys.runner_argspec", "metalk8s_expand.plan")
    [spec] = loaded.values()
    defaults = dict(zip(spec["args"], spec["defaults"], strict=True))

    plan = master.host.call_api(client="runner", fun="metalk8s_expand.plan", kwarg=defaults)

    assert plan["retcode"] == 0, plan


def test_deeply_nested_declaration_is_rejected(master: OldMaster) -> None:
    master.host.path(old_master.DECLARATION).write_text("metalk8s_expand: " + "[" * 100_000)

    code, result = master.run("metalk8s_expand.plan")

    assert (code, result["error"]["code"]) == (2, "pillar-invalid")


@pytest.mark.full
def test_shipped_sls_adds_a_worker(master: OldMaster) -> None:
    master.declare("w-2")
    code, [state] = orchestrate(master, "metalk8s_expand.expand")
    assert (code, state["result"], list(state["changes"])) == (0, True, ["w-2"]), state
    assert master.is_in_service("w-2")


def test_execution_module_returns_the_manifest(master: OldMaster) -> None:
    code, manifest = master.run("salt.cmd", "metalk8s_expand.manifest", NEVER_ADDED)
    assert (code, manifest["metadata"]["name"]) == (0, NEVER_ADDED)


def test_salt_api_returns_results_and_structured_errors(master: OldMaster) -> None:
    plan = master.host.call_api(client="runner", fun="metalk8s_expand.plan")
    wrong = master.host.call_api(client="runner", fun="metalk8s_expand.expand", dry_run="maybe")
    assert [wave["nodes"] for wave in plan["waves"]] == [[NEVER_ADDED]]
    assert (wrong["retcode"], wrong["error"]["type"]) == (2, "SettingsError")


def test_reactor_queues_a_worker_that_work_adds(master: OldMaster) -> None:
    master.declare("w-3")
    master.host.run(
        *master.host.in_container("salt-call", "event.send", "metalk8s/expand/add", "node=w-3")
    )
    eventually("the request is queued", lambda: master.run("metalk8s_expand.status")[1]["queue"])
    code, result = master.run("metalk8s_expand.work")
    assert code == 0, result
    assert master.is_in_service("w-3")


def test_yes_on_a_terminal_runs_the_plan(master: OldMaster) -> None:
    master.declare("w-4")
    code, report, screen = answer_on_terminal(master, b"yes\n")
    assert (code, report.get("ok")) == (0, True), json.dumps(report.get("error", report))
    assert "Plan:" in screen.partition(CONFIRMATION_PROMPT)[0]
    assert master.is_in_service("w-4")


@pytest.mark.full
@pytest.mark.parametrize("answer", [b"no\n", b"\x03"], ids=["no", "Ctrl-C"])
def test_other_answer_changes_nothing(master: OldMaster, answer: bytes) -> None:
    code, result, _ = answer_on_terminal(master, answer)
    assert (code, result["error"]["type"]) == (10, "StoppedError")
    assert master.cluster.kube.node(NEVER_ADDED) is None


def test_ctrl_c_finishes_the_deployment_and_exits_with_10(master: OldMaster) -> None:
    with master.expanding("w-5") as expansion:
        before = expansion.progress()
        expansion.send_signal(signal.SIGINT)
        eventually(
            "the run says that it stops",
            lambda: "stop" in expansion.progress().removeprefix(before),
        )
        master.release("w-5")
        code, report = expansion.finish()
    assert (code, report["retcode"]) == (10, 10), report
    assert "w-5" in before, "the progress is shown while the run lasts"
    assert master.host.path(f"{old_master.WORK}/deployed/w-5").exists()


def test_ctrl_z_suspends_the_interpreter_until_the_shell_continues_the_run(
    master: OldMaster,
) -> None:
    with master.expanding("w-10", as_job=True) as expansion:
        processes = [expansion.salt_run(), expansion.interpreters()[0]]
        # Twice, because the shim removes its handler in order to stop.
        for _ in range(2):
            expansion.send_signal(signal.SIGTSTP)
            eventually("both processes stop", lambda: all(map(is_stopped, processes)))
            expansion.send_signal(signal.SIGCONT)
            eventually("both processes continue", lambda: not any(map(is_stopped, processes)))
        master.release("w-10")
        code, report = expansion.finish()
    assert (code, report.get("ok")) == (0, True), report
    assert master.is_in_service("w-10")


def test_lost_terminal_and_ctrl_z_without_a_shell_do_not_disturb_the_run(master: OldMaster) -> None:
    worker = "w-11"
    with master.expanding(worker) as expansion:
        expansion.send_signal(signal.SIGHUP)
        # The kernel discards this signal if no shell could continue the process.
        expansion.send_signal(signal.SIGTSTP)
        master.release(worker)
        code, report = expansion.finish()
    assert (code, report.get("ok")) == (0, True), report
    assert master.is_in_service(worker)
    assert master.deployments(worker) == 1


def test_killed_run_leaves_no_interpreter_and_is_resumed(master: OldMaster) -> None:
    with master.expanding("w-6") as killed:
        interpreters = killed.interpreters()
        assert interpreters
        killed.kill()
        eventually("the interpreter exits", lambda: all(map(has_exited, interpreters)))
        with master.start("metalk8s_expand.expand") as resumed:
            eventually(
                "the run waits for the job",
                lambda: "waiting" in resumed.progress() or resumed.has_ended(),
            )
            assert master.deployments("w-6") == 1, resumed.progress()
            master.release("w-6")
            code, report = resumed.finish()
    assert code == 0, report
    assert master.is_in_service("w-6")


def test_killed_interpreter_is_reported_and_the_run_is_resumed(master: OldMaster) -> None:
    with master.expanding("w-7") as expansion:
        expansion.interpreters()[0].send_signal(signal.SIGKILL)
        code, result = expansion.finish()
    assert (code, result["error"]["code"]) == (1, "interpreter-died")
    code, report = master.run("metalk8s_expand.expand")
    assert code == 0, report
    assert master.is_in_service("w-7")


@pytest.mark.full
def test_first_install_with_reactor_adds_a_requested_worker(master: OldMaster) -> None:
    def install(option):
        result = master.host.run(master.installer, option, timeout=900)
        assert result.returncode == 0, result.stdout + result.stderr

    def is_added():
        # The reactor starts some time after the master responds.
        master.run("event.send", "metalk8s/expand/add", json.dumps({"node": NEVER_ADDED}))
        return master.run("metalk8s_expand.plan")[1].get("unchanged") == [NEVER_ADDED]

    options = {**old_master.OPTIONS, "reactor": [{"other/tag": ["salt://other.sls"]}]}
    master.host.path("/etc/salt/master.d/99-test.conf").write_text(json.dumps(options))
    install("--uninstall")
    install("--reactor")

    eventually("the schedule has added the node", is_added, 300)
    eventually("the run has ended", lambda: not master.run("metalk8s_expand.status")[1]["now"])
    assert master.is_in_service(NEVER_ADDED)
    assert len(master.run("config.get", "reactor")[1]) == 2
    install("--no-reactor")
    assert master.run("config.get", "reactor")[1] == options["reactor"]


def test_uninstall_leaves_only_metalk8s(master: OldMaster) -> None:
    """This test must be the last."""
    result = master.host.run(master.installer, "--uninstall", timeout=900)
    assert result.returncode == 0, result.stdout + result.stderr
    assert [path.name for path in master.host.path("/etc/salt/metalk8s-expand").iterdir()] == [
        "pillar"
    ]
    for side in ("master", "minion"):
        synced = master.host.path(f"/var/cache/salt/{side}/extmods")
        assert list(synced.rglob("metalk8s_expand*.py")) == []
    assert master.run("metalk8s_saltutil.whose") == (0, "theirs")
