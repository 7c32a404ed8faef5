"""One reviewed transcript of each command. ``UPDATE_GOLDEN=1`` writes them again."""

import io
import os
import re
from contextlib import redirect_stderr
from pathlib import Path

import mock
import pytest

from metalk8s_expand.platform.console import salt_output
from tests.simulation import situations
from tests.simulation.cluster import METALK8S

pytestmark = pytest.mark.heavy

TRANSCRIPTS = Path(__file__).with_name("transcripts")
SESSIONS = {
    "plan": ["plan w-2"],
    "prepare": ["prepare w-2"],
    "expand": ["expand w-2"],
    "reboot_node": [
        "reboot_node",
        "reboot_node boot,w-1 sls=pach",
        "reboot_node '*' sls=patch dry_run=True",
        "reboot_node cp-1,w-1 sls=patch",
    ],
    "remove_node": ["remove_node w-1 dry_run=True", "remove_node w-1"],
    "replace_node": ["replace_node w-1 new=w-2"],
    "report": ["expand w-3", "report"],
    "status": ["status"],
    "health": ["health w-1", "health"],
    "stop": ["stop"],
}


@pytest.fixture
def operator(tmp_path):
    return situations.create_operator(tmp_path, METALK8S)


def transcribe(cluster, command):
    with (
        mock.patch.dict(cluster.opts, {"__cli": "salt-run", "output": None}),
        # The width of the text depends on it.
        mock.patch.object(salt_output, "has_outputter", return_value=True),
        redirect_stderr(io.StringIO()) as progress,
    ):
        result = cluster.run(command)
    text = result.get("text") or result["error"]
    return f"$ {command}\n{progress.getvalue()}{text}\n[exit code {result.get('retcode', 0)}]\n"


@pytest.mark.parametrize("name", SESSIONS)
def test_output_matches_its_transcript(cluster, tmp_path, name):
    cluster.declare("w-2")
    if name == "reboot_node":
        cluster.replica_sets.start("database", "w-1")
        cluster.replica_sets.give_volume("database", "w-1")
    if name == "report":
        cluster.declare("w-3", fails_in_highstate="no space left")

    text = "\n".join(transcribe(cluster, command) for command in SESSIONS[name])

    text = text.replace(str(tmp_path), "/DIRECTORY")
    text = re.sub(r"\"plan='\w+'\"|plan=\w+", "plan=DIGEST", text)
    text = re.sub(r"\b[0-9a-f]{12}\b", "DIGEST", text)
    text = re.sub(r"Versions: .*(\n  .*)*", "Versions: VERSIONS", text)
    path = TRANSCRIPTS / f"{name}.txt"
    if os.environ.get("UPDATE_GOLDEN"):
        path.write_text(text, encoding="utf-8")
    assert text == path.read_text(encoding="utf-8")
