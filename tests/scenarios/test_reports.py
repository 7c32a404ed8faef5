"""A report says what the run was, how it ended, and what this operator has to type."""

import re
from pathlib import Path

import mock
import pytest

from metalk8s_expand.platform.console.salt_output import LAUNCHER_VARIABLE
from metalk8s_expand.runs.reports import storage
from tests.simulation import situations
from tests.simulation.cluster import METALK8S, PREFIX
from tests.simulation.examples import TERMINAL_WITH_JSON, show

pytestmark = pytest.mark.heavy

# The simulation replaces this function to save time.
SAVE_HTML_REPORT = storage.save_html_report


@pytest.fixture
def operator(tmp_path):
    operator = situations.create_operator(tmp_path, METALK8S, nodes=("w-1",))
    operator.cluster.declare("w-2")
    with mock.patch.object(storage, "save_html_report", SAVE_HTML_REPORT):
        yield operator


def read_page(report):
    return Path(report["page"]).read_text(encoding="utf-8")


@pytest.mark.parametrize(
    ("command", "title"),
    [
        ("expand w-2", "Expansion: 1 node added"),
        ("expand w-1 redeploy=True", "Expansion: 1 node done"),
        ("prepare w-2", "Preparation: 1 node prepared"),
        ("reboot_node w-1", "Reboot: 1 node rebooted"),
        ("remove_node w-1", "Removal: 1 node removed"),
        ("replace_node w-1 new=w-2", "Replacement: w-1 replaced with w-2"),
    ],
)
def test_page_is_named_after_its_operation(cluster, command, title):
    assert re.findall("<title>(.*)</title>", read_page(cluster.run(command))) == [title]


def test_page_has_the_commands_of_the_launcher(cluster, monkeypatch):
    cluster.declare("w-2", fails_in_highstate="no space left")
    monkeypatch.setenv(LAUNCHER_VARIABLE, "1")
    cluster.opts.update(TERMINAL_WITH_JSON)
    report = cluster.run("expand w-2")
    page = read_page(report)

    assert "<code>metalk8s-expand expand w-2</code>" in page
    assert "<code>metalk8s-expand salt-run jobs.lookup_jid " in page
    assert "salt-run metalk8s_expand" not in page + str(report)
    # The JSON keeps the form of salt-run, for any other reader.
    monkeypatch.delenv(LAUNCHER_VARIABLE)
    assert "metalk8s-expand expand" not in cluster.call("report", format="html", content=True)
    assert cluster.call("report")["command"] == f"{PREFIX}expand w-2"


def test_killed_run_has_no_exit_code_or_duration(cluster):
    cluster.run_until_killed("expand w-2", lambda: cluster.deployments)

    assert [run["interrupted"] for run in cluster.call("status")["history"]] == [False, True]
    for text in (show(cluster, "status"), show(cluster, "report")):
        assert "INTERRUPTED" in text
        assert "FAILED" not in text
    page = cluster.call("report", format="html", content=True)
    assert "INTERRUPTED" in page
    assert "Exit code" not in page


def test_skipped_node_is_listed_once(cluster):
    cluster.add("w-2")

    text = show(cluster, "reboot_node w-1,w-2 window_s=1")

    assert text.count("closed") == text.count("skipped: ") == 1
