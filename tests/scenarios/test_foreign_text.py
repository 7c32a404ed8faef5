"""Text from hosts, Nodes and Salt jobs leaks no secret, and Salt never runs it."""

import json
import logging
import re
from pathlib import Path

import mock
import pytest
import salt.loader
import salt.template
import yaml

from metalk8s_expand.cluster.certificates import collection
from metalk8s_expand.cluster.nodes import ssh_annotations
from metalk8s_expand.commands.logs import MINION_FUNCTION
from metalk8s_expand.platform.kubernetes.api import KubeApi
from metalk8s_expand.platform.remote import host_facts, read_logs
from metalk8s_expand.platform.remote.redact_logs import REDACTED
from metalk8s_expand.platform.salt import cache
from metalk8s_expand.platform.ssh.client import Scan, ScriptResult
from metalk8s_expand.platform.ssh.failures import SSHFailure
from metalk8s_expand.platform.ssh.process import ProcessResult
from metalk8s_expand.runs.reports import storage
from tests.fakes.pods import pod
from tests.fakes.runner import Heard
from tests.fakes.scripts import build_script_result
from tests.scenarios.test_routes import put_daemon_set
from tests.simulation.minions import CHANGES

pytestmark = pytest.mark.heavy

SECRET = "Qx7made9up"
FORMS = [
    f"https://ops:{SECRET}@mirror/repo",
    f"[('name', 'key1'), ('secret', '{SECRET}')]",
    f"--token={SECRET}",
    f"Authorization: Bearer {SECRET}",
    f"-----BEGIN PRIVATE KEY-----\n{SECRET}\n-----END PRIVATE KEY-----",
    # Any cut falls within this one.
    f'password="{SECRET * 300}"',
]
TEXT = "\n".join(FORMS)
CODE = [
    "{{ 6000 + 7 }}",
    "{% include 'missing' %}",
    "{{{ 6000 + 7 }}}{#",
    "x\nplanted: 1\r\x85planted: 2\u2028planted: 3\uffff",
    "'\", planted: !!python/name:os.getpid }",
]
# The simulation replaces this function to save time.
SAVE_HTML_REPORT = storage.save_html_report


def plant_in_job(cluster, text):
    cluster.declare("w-2", fails_in_highstate=text)
    return ["expand w-2"]


def plant_in_preparation(cluster, text):
    cluster.declare("w-2", fails_in_preparation=text)
    return ["prepare w-2"]


def plant_in_ssh_output(cluster, text):
    cluster.declare("w-2")
    process = ProcessResult(1, text, text, 0.0)
    cluster.ssh.run = lambda *arguments, **keywords: process
    cluster.ssh.run_script = lambda target, script, *_: ScriptResult(target.name, script, process)
    cluster.ssh.scan_keys = lambda target, timeout: Scan(
        target.host, 22, [], SSHFailure("not-ssh", text)
    )
    return ["check_ssh", "host_keys", "preflight", "expand w-2", "remove_node w-1"]


def plant_in_facts(cluster, text):
    cluster.declare("w-2")
    run_script = cluster.ssh.run_script

    def run_and_plant(target, script, *arguments):
        response = run_script(target, script, *arguments).response
        if script is host_facts:
            response.update(system={"id": text, "version": text}, minion_id=text, leftovers=[text])
        return build_script_result(target.name, script, response)

    cluster.ssh.run_script = run_and_plant
    return ["preflight", "expand w-2"]


def plant_in_wipe(cluster, text):
    cluster.machine("w-1").failed = [text]
    return ["remove_node w-1"]


def plant_in_node(cluster, text):
    cluster.add_by_hand("w-2", "node")
    for name in ("w-1", "w-2"):
        node = cluster.node(name)
        node["metadata"]["annotations"].update(dict.fromkeys(ssh_annotations.KEYS, text))
        node["status"].setdefault("nodeInfo", {}).update(kubeletVersion=text, machineID=text)
        condition = {"type": "DiskPressure", "status": "True", "reason": text, "message": text}
        node["status"]["conditions"].append(condition)
    return ["declare", "declare w-2", "plan", "expand", "host_keys w-2", "remove_node w-2"]


def plant_in_pod(cluster, text):
    cluster.workloads.protect("w-1")
    condition = {"type": "PodScheduled", "status": "False", "message": text}
    cluster.kube.put_pod(pod("web-2", phase="Pending", conditions=[condition]), "")
    return ["remove_node w-1 dry_run=True", "remove_node w-1 drain_timeout_s=20"]


def plant_in_api_error(cluster, text):
    cluster.declare("w-2")
    response = mock.Mock(status=422, data=json.dumps({"message": text}).encode())
    api = KubeApi("https://192.0.2.1", mock.Mock(**{"urlopen.return_value": response}), {}, 1)
    request = cluster.kube.request

    def reject_nodes(method, path, *arguments, **keywords):
        send = api.request if method != "GET" and path.startswith("/api/v1/nodes") else request
        return send(method, path, *arguments, **keywords)

    cluster.kube.request = reject_nodes
    return ["expand w-2", "remove_node w-1"]


def plant_in_minion_returns(cluster, text):
    for function in (*CHANGES, collection.FUNCTION):
        cluster.minions.answers["cp-1", function] = text
    cluster.minions.on_proxy_reload = cluster.minions.on_proxy_restart = lambda name: text
    cluster.declare("cp-3")
    return ["expand cp-3", "remove_node cp-2"]


def plant_in_logs(cluster, text):
    entry = read_logs.build_log_entry("minion", text, text.split("\n"), problem=text)
    cluster.minions.answers["w-1", MINION_FUNCTION] = [{**entry, "state": [text]}]
    return ["logs w-1"]


def plant_in_event(cluster, text):
    put_daemon_set(cluster, "calico-node", {"k8s-app": "calico-node"})
    event = {
        "metadata": {"name": "event", "namespace": "kube-system"},
        "involvedObject": {"kind": "DaemonSet", "name": "calico-node"},
        "type": "Warning",
        "reason": "FailedCreate",
        "message": text,
        "lastTimestamp": "2100-01-01T00:00:00Z",
    }
    cluster.kube.put("/api/v1/namespaces/kube-system/events", event)
    return ["health w-1"]


def print_result(cluster, command):
    with mock.patch.dict(cluster.opts, {"__cli": "salt-run", "output": None}):
        result = cluster.call(*command.split())
    return result if isinstance(result, str) else "\n".join(map(str, result.values()))


@pytest.mark.parametrize(
    "text", [TEXT, *(pytest.param(form, marks=pytest.mark.slow) for form in FORMS)], ids=range(7)
)
@pytest.mark.parametrize(
    "plant",
    [
        plant_in_job,
        plant_in_preparation,
        plant_in_ssh_output,
        plant_in_facts,
        plant_in_wipe,
        plant_in_node,
        plant_in_pod,
        plant_in_event,
        plant_in_api_error,
        plant_in_minion_returns,
        plant_in_logs,
    ],
)
def test_planted_secret_is_never_printed_stored_or_sent(cluster, plant, text, caplog, capsys):
    logging.disable(logging.NOTSET)
    caplog.set_level(logging.DEBUG, "metalk8s_expand")
    commands = plant(cluster, text)
    outputs = []

    with (
        mock.patch.object(storage, "save_html_report", SAVE_HTML_REPORT),
        mock.patch.object(Heard, "fire", lambda _, *event: outputs.append(("event", event))),
    ):
        for command in [*commands, "health", "status", "report"]:
            outputs.append((command, cluster.run(command)))
            for path, objects in cluster.kube.objects.items():
                if path.endswith(("/configmaps", "/leases")):
                    outputs.append((path, json.dumps(objects)))
        outputs += [(each, print_result(cluster, each)) for each in ("status", "report")]

    outputs += cluster.master.read_cache().items()
    outputs += [("log", caplog.text), ("terminal", capsys.readouterr())]
    for place, output in outputs:
        before, leak, _ = str(output).partition(SECRET)
        assert not leak, (place, before[-200:])
    assert REDACTED in str(outputs)


@pytest.mark.parametrize("name", ["token", "db-secret", "node01.k8sproductionlab"])
def test_name_that_looks_like_a_secret_stays(cluster, name):
    cluster.declare("w-2")
    cluster.declare_like("w-2", name)
    cluster.behaviors[name].fails_in_highstate = "broken"

    assert cluster.expand(name)["retcode"]
    cluster.behaviors[name].fails_in_highstate = ""
    results = [cluster.expand(name), cluster.remove(name)]

    assert [result["retcode"] for result in results] == [0, 0]
    assert cluster.is_removed(name)


def render(cluster, text, directory):
    path = Path(directory, "saved.sls")
    path.write_text(text)
    opts = {**cluster.opts, "file_client": "local"}
    return salt.template.compile_template(
        str(path), salt.loader.render(opts, {}), "jinja|yaml", [], []
    )


@pytest.mark.parametrize("code", CODE)
def test_salt_reads_only_the_declaration_in_the_output_of_declare(cluster, code, tmp_path):
    planters = [
        *(
            lambda node, key=key: node["metadata"]["annotations"].update({key: code})
            for key in ssh_annotations.KEYS
        ),
        lambda node: node["metadata"]["labels"].update({"rack": code}),
        lambda node: node["metadata"]["labels"].update({f"node-role.kubernetes.io/{code}": ""}),
        lambda node: node["metadata"]["labels"].update({"metalk8s.scality.com/version": code}),
        lambda node: node["metadata"].update(deletionTimestamp=code, finalizers=[code]),
        lambda node: node["spec"].update(taints=[{"key": code, "effect": "NoExecute"}]),
        lambda node: node["status"].update(addresses=[{"type": "InternalIP", "address": code}]),
    ]
    for number in range(len(planters)):
        cluster.add_by_hand(f"w-1{number}", "node")
    for number, plant in enumerate(planters):
        plant(cluster.node(f"w-1{number}"))

    result = cluster.call("declare")

    assert result["undescribed"].keys() > {"boot", "w-10"}
    assert render(cluster, result["yaml"], tmp_path) == result["declaration"]
    assert render(cluster, f"text: |\n{indent(result['yaml'])}", tmp_path)["text"] == result["yaml"]


def indent(text):
    return "\n".join(f"  {line}" for line in text.split("\n"))


@pytest.mark.parametrize("code", CODE)
def test_salt_runs_nothing_in_the_output_of_host_keys(cluster, code, tmp_path):
    cluster.add_by_hand("w-2", "node")
    cluster.node("w-2")["status"]["addresses"] = [{"type": "InternalIP", "address": code}]
    scan_keys = cluster.ssh.scan_keys

    def scan(target, timeout):
        failed = Scan(target.host, 22, [], SSHFailure("not-ssh", code))
        return failed if target.name == "w-1" else scan_keys(target, timeout)

    cluster.ssh.scan_keys = scan

    text = print_result(cluster, "host_keys w-1,w-2").strip()
    line = cluster.call("host_keys", "w-2")["hosts"]["w-2"]["line"]

    assert render(cluster, line, tmp_path) == yaml.safe_load(line)
    assert yaml.safe_load(line)["w-2"].keys() == {"roles", "taints", "address", "ssh"}
    assert render(cluster, f"text: |\n{indent(text)}", tmp_path)["text"] == text


def test_no_sls_roster_or_job_pillar_contains_what_a_kubelet_wrote(cluster):
    code = " ".join(CODE)
    cluster.declare("w-2")
    for name in ("cp-1", "w-1"):
        node = cluster.node(name)
        node["metadata"]["annotations"].update(dict.fromkeys(ssh_annotations.KEYS, code))
        node["status"]["addresses"].append({"type": "InternalIP", "address": code})

    with mock.patch.object(cache, "store_file", wraps=cache.store_file) as store_file:
        for command in ("prepare w-2", "expand w-2", "expand w-1 redeploy=True"):
            assert cluster.run(command)["retcode"] == 0

    stored = [call.args for call in store_file.call_args_list]
    files = [text for path, _, text in stored if re.search("/(sls|roster|pillar-)", path)]
    assert files or not cluster.is_metalk8s
    assert "planted" not in str([files, [job.options for job in cluster.master.jobs.values()]])
