"""Text from hosts, the API, jobs and files is escaped before it reaches a terminal."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import mock
import pytest

from metalk8s_expand.cluster.config import cluster_values
from metalk8s_expand.cluster.etcd.client import Etcd
from metalk8s_expand.cluster.nodes import health, manifest, ssh_annotations
from metalk8s_expand.cluster.nodes.cordon import describe_external_cordon
from metalk8s_expand.commands import report
from metalk8s_expand.commands.context import CommandContext
from metalk8s_expand.operations.preflight.findings import Finding
from metalk8s_expand.platform.errors import (
    DeployError,
    InvalidField,
    SettingsError,
    UnreachableError,
)
from metalk8s_expand.platform.kubernetes import api
from metalk8s_expand.platform.kubernetes.client import Kube
from metalk8s_expand.platform.salt import cache, minions, orchestration_result
from metalk8s_expand.platform.salt.keys import Keys
from metalk8s_expand.platform.sanitize import escape_control_chars, escape_lines, sanitize_json
from metalk8s_expand.platform.ssh import host_keys
from metalk8s_expand.runs.journal import record as journal_record
from metalk8s_expand.runs.locking import rules
from metalk8s_expand.runs.output.lines import LogLine
from metalk8s_expand.runs.output.progress import Progress
from tests.fakes.clock import FakeClock

HOSTILE = "a\x1b[2J\x1b]0;owned\x07b\nc\u202ed"
SHOWN = r"a\x1b[2J\x1b]0;owned\x07b\nc\u202ed"


@pytest.mark.parametrize(
    ("text", "shown"),
    [
        (HOSTILE, SHOWN),
        ("plain text, Wörter, 節点 and …", "plain text, Wörter, 節点 and …"),
        ("\t\r\x85\u2028", r"\t\r\x85\u2028"),
        (7, "7"),
    ],
)
def test_control_characters_become_escapes(text: object, shown: str) -> None:
    assert escape_control_chars(text) == shown


def test_error_shows_message_and_problems_as_escapes() -> None:
    error = DeployError(HOSTILE, problems=[HOSTILE])
    assert (error.message, *map(str, error.problems)) == (SHOWN, SHOWN)
    assert str(error).splitlines() == [SHOWN, f"  - {SHOWN}"]
    assert error.as_dict()["message"] == SHOWN


def test_progress_prints_and_records_one_line(capsys: pytest.CaptureFixture[str]) -> None:
    progress = Progress({"__cli": "salt-run"}, FakeClock())
    recorded: list[str] = []
    progress.listener = lambda line: recorded.append(line.text)
    progress("w-1", "deploy", HOSTILE)
    assert capsys.readouterr().err.splitlines() == recorded
    assert recorded[0].endswith(f"deploy: {SHOWN}")


def test_return_of_job_is_escaped() -> None:
    state = {"result": False, "__id__": "Run", "__run_num__": 1, "comment": "a\x1b[2Jb"}
    [problem] = orchestration_result.find_problems({"data": {"m": {"a_|-Run_|-b_|-c": state}}})
    assert r"a\x1b[2Jb" in problem.text


def test_fact_of_host_is_escaped() -> None:
    finding = Finding("w-1", "os", HOSTILE, "Rocky 8", "install it")
    assert (finding.found, finding.as_dict()["found"]) == (SHOWN, SHOWN)


def test_api_response_is_escaped() -> None:
    assert api._parse_status_message(b'{"message": "a\\u001b[2Jb"}') == r"a\x1b[2Jb"
    assert api._parse_status_message(b"a\x1b[2Jb") == r"a\x1b[2Jb"


def is_clean(value: Any) -> bool:
    """Return whether the value is free of control characters and forged lines."""
    if isinstance(value, dict):
        return is_clean(list(value.items()))
    if isinstance(value, (list, tuple)):
        return all(map(is_clean, value))
    return not {"\x1b", "\x07", "\n", "\u202e"} & set(str(value))


def test_nested_json_is_escaped_and_keeps_its_types() -> None:
    tree = {HOSTILE: [HOSTILE, {"a": HOSTILE}], "n": 1, "b": True, "none": None}
    assert sanitize_json(tree) == {SHOWN: [SHOWN, {"a": SHOWN}], "n": 1, "b": True, "none": None}
    assert escape_lines("a\x1b[2J\nb\r") == "a\\x1b[2J\nb\\r"


def test_problem_and_hint_are_escaped() -> None:
    problem = InvalidField(HOSTILE, HOSTILE, HOSTILE, HOSTILE)
    assert is_clean(str(problem))
    error = SettingsError("m", node=HOSTILE, hint=HOSTILE, problems=[problem])
    assert len(str(error).splitlines()) == 3
    assert "\x1b" not in str(error)


def test_host_keys_of_another_form_are_dropped() -> None:
    key, escapes = "A" * 20, "\x1b" * 20
    lines = [f"ssh-\x1b[2Jrsa {key}", f"ssh-rsa {escapes}", f"ssh-rsa {key}", f"ssh-ed25519 {key}"]
    offered = host_keys.parse_offered_keys("".join(f"h {line}\n" for line in lines))
    assert [each.line for each in offered] == [f"ssh-ed25519 {key}", f"ssh-rsa {key}"]


# Salt: returns of jobs and answers of minions.


def test_minion_response_is_escaped() -> None:
    import salt.client

    response = {"w-1": {"ret": {HOSTILE: {"subject": HOSTILE, "seconds_left": 5}}}}
    client = mock.MagicMock()
    client.__enter__.return_value.cmd_iter_no_block.return_value = (each for each in [response])
    with (
        mock.patch.object(salt.client, "get_local_client", return_value=client),
        mock.patch.object(Keys, "accepted", return_value=["w-1"]),
    ):
        responses = minions.Minions({"conf_file": "x"}).run_job(["w-1"], "f", [])
        assert responses == {"w-1": {SHOWN: {"subject": SHOWN, "seconds_left": 5}}}


def test_return_of_other_nodes_is_escaped() -> None:
    state = {
        "result": False, "__id__": "Run", "__run_num__": 1, "comment": "",
        "changes": {"ret": {"w-1": [HOSTILE]}},
    }  # fmt: skip
    [problem] = orchestration_result.find_problems({"data": {"m": {"a_|-Run_|-b_|-c": state}}})
    assert is_clean(problem.text)


# The API: conditions, annotations, managers, the Lease, the journal.


def test_condition_of_node_is_escaped() -> None:
    ready = {"type": "Ready", "status": "False", "reason": HOSTILE, "message": HOSTILE}
    [problem] = health.find_ready_problems(
        {"metadata": {"name": "w-1"}, "status": {"conditions": [ready]}}
    )
    assert SHOWN in problem.text
    assert is_clean(problem.text)


def test_annotation_of_node_is_escaped() -> None:
    change = manifest.Change("metadata.annotations[x]", HOSTILE, "wanted")
    assert change.found == SHOWN
    with pytest.raises(SettingsError) as caught:
        ssh_annotations.parse_annotations("w-1", {ssh_annotations.HOST: HOSTILE})
    assert all("\x1b" not in line for line in str(caught.value).splitlines())
    assert len(str(caught.value).splitlines()) == 2


def test_manager_of_cordon_is_escaped() -> None:
    fields = {"f:spec": {"f:unschedulable": {}}}
    observed = {
        "metadata": {"name": "w-1", "managedFields": [{"manager": HOSTILE, "fieldsV1": fields}]},
        "spec": {"unschedulable": True},
    }
    assert is_clean(describe_external_cordon(observed))


def test_lease_of_lock_is_escaped() -> None:
    annotations = {
        f"{rules.ANNOTATION_PREFIX}{key}": HOSTILE for key in ("host", "user", "doing", "stop")
    }
    spec = {"holderIdentity": HOSTILE}
    lease = rules.Lease.from_stored({"metadata": {"annotations": annotations}, "spec": spec})
    assert is_clean([lease.description, lease.stop, lease.host, lease.holder])


def test_journal_is_escaped() -> None:
    record = journal_record.JournalRecord("r", HOSTILE, "h", 1, 0.0, lines=(LogLine(HOSTILE),))
    parsed = journal_record.parse(journal_record.Serializer().serialize(record))
    assert parsed is not None
    assert (parsed.command, [line.text for line in parsed.lines]) == (SHOWN, [SHOWN])


# etcd, files of the master.


def test_name_of_etcd_member_is_escaped() -> None:
    listed = {"ID": "1", "name": HOSTILE, "peerURLs": [f"https://{HOSTILE}"]}
    with mock.patch.object(Etcd, "post", return_value={"members": [listed]}):
        [member] = Etcd(["https://192.0.2.1:2379"]).members()
        assert is_clean(member.display_name + "".join(member.peer_urls))


def test_report_that_is_read_back_is_escaped(tmp_path: Path) -> None:
    opts = {"cachedir": str(tmp_path), "__cli": "salt-run", "fun": "metalk8s_expand.report"}
    data = {
        "id": "20260101000000000000", "ok": False, "retcode": 8, "started": 0.0, "elapsed": 1.0,
        "notes": ["a\x1b[2Jb"], "snapshot": None, "command": "salt-run \x1b]0;owned\x07",
        "nodes": [{"name": "w-1\x1b[2J", "ok": False, "skipped": None, "steps": [], "undone": [],
                   "error": {"text": "node w-1: \x1b[2J", "node": "w-1"}, "state": None}],
    }  # fmt: skip
    cache.save_report(opts, data)
    ctx = CommandContext(opts, FakeClock(), None, None, None)  # type: ignore[arg-type,return-value]
    text = report.report(ctx, None)["text"]
    # The name of the node is in the table and in front of its failure.
    assert text.count(r"\x1b") == 5
    assert "\x1b" not in text
    assert "\x07" not in text


def test_kubeconfig_is_escaped(tmp_path: Path) -> None:
    path = tmp_path / "kubeconfig"
    path.write_text(f"current-context: {json.dumps(HOSTILE)}\ncontexts: []\n")
    with pytest.raises(UnreachableError) as caught:
        Kube.from_kubeconfig(str(path))
    assert is_clean(caught.value.message)


def test_bootstrap_file_is_escaped() -> None:
    content = {"apiVersion": HOSTILE, "kind": HOSTILE, "networks": {"pods": HOSTILE}}
    parsed = cluster_values.parse_bootstrap_file(content, "bootstrap.yaml")
    assert parsed.problems
    assert is_clean([*map(str, parsed.problems), *map(str, parsed.values.values())])
