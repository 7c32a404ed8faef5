"""On MetalK8s the declaration needs names, profiles and addresses only.

The tests change no host: they read ``status`` and ``plan``, and restore the declaration.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from pathlib import Path

import pytest
import yaml

from tests.lab.hosts import EXEC, PILLAR, on, runner
from tests.lab.snapshots import keeps, new_cluster

pytestmark = keeps(new_cluster)

FILE = "/etc/metalk8s/bootstrap.yaml"
README = Path(__file__).resolve().parents[2] / "README.md"


@pytest.fixture
def pillar() -> Iterator[str]:
    """Yield the text of the declaration, and restore it after the test."""
    before = on("bootstrap", "cat", PILLAR).stdout
    yield before
    on("bootstrap", "tee", PILLAR, stdin=before)


def configuration() -> dict[str, dict[str, object]]:
    """Return the values that ``status`` shows, with their sources."""
    code, status, _ = runner("status")
    assert code == 0, status
    values: dict[str, dict[str, object]] = status["configuration"]["cluster"]
    return values


@pytest.mark.full
def test_status_shows_networks_and_ca_of_bootstrap_file() -> None:
    file = yaml.safe_load(on("bootstrap", *EXEC, "cat", FILE).stdout)
    networks, values = file["networks"], configuration()
    assert values["networks.control_plane"] == {
        "value": networks["controlPlane"]["cidr"],
        "source": FILE,
    }
    assert values["networks.workload_plane"]["value"] == networks["workloadPlane"]["cidr"]
    assert values["networks.pod"] == {"value": [networks["pods"]], "source": FILE}
    assert values["networks.service"]["value"] == [networks["services"]]
    assert values["ca.minion"] == {"value": [file["ca"]["minion"]], "source": FILE}


@pytest.mark.full
def test_empty_nodes_key_is_valid(pillar: str) -> None:
    declared = yaml.safe_load(pillar)
    declared["metalk8s_expand"]["nodes"] = None
    on("bootstrap", "tee", PILLAR, stdin=yaml.safe_dump(declared).replace(" null\n", "\n"))
    for function in ("status", "plan", "health"):
        code, result, _ = runner(function)
        assert code == 0, result
    # The removal is rejected because this is the bootstrap node, not because of the pillar.
    code, result, _ = runner("remove_node", "bootstrap", "dry_run=True")
    assert code != 0
    assert "the declaration is invalid" not in str(result)


def test_declaration_without_version_and_networks_is_planned(pillar: str) -> None:
    declared = yaml.safe_load(pillar)
    settings = declared["metalk8s_expand"]
    settings.pop("networks", None)
    settings.get("defaults", {}).pop("version", None)
    on("bootstrap", "tee", PILLAR, stdin=yaml.safe_dump(declared))
    code, result, _ = runner("plan")
    assert code == 0, result
    version = configuration()["version"]
    source = str(version["source"])
    assert source.startswith(("annotation metalk8s.scality.com/cluster-version", "label "))
    text = on("bootstrap", *EXEC, "salt-run", "metalk8s_expand.manifest", "worker-1").stdout
    [value] = version["value"]  # type: ignore[misc]
    assert f"metalk8s.scality.com/version: {value}" in text.replace("'", "")


@pytest.mark.full
def test_network_that_differs_from_the_cluster_is_rejected(pillar: str) -> None:
    declared = yaml.safe_load(pillar)
    declared["metalk8s_expand"]["networks"] = {"pod_cidr": "10.1.0.0/16"}
    on("bootstrap", "tee", PILLAR, stdin=yaml.safe_dump(declared))
    code, result, _ = runner("expand", "dry_run=True")
    assert code == 2
    [problem] = result["error"]["problems"]
    assert problem["path"] == "metalk8s_expand:networks:pod_cidr"
    assert problem["value"] == "10.1.0.0/16"
    assert FILE in problem["message"]
    code, result, _ = runner("status")
    assert code == 0
    cidr_problems = [
        message for message in result["configuration"]["problems"] if "pod_cidr" in message
    ]
    assert len(cidr_problems) == 1, result["configuration"]["problems"]


@pytest.mark.full
@pytest.mark.parametrize(
    "entry",
    [{"profil": "worker", "address": "192.0.2.9"}, {"profile": "worker"}, None],
    ids=["typo", "no address", "no nodes"],
)
def test_invalid_declaration_does_not_break_the_pillar_of_existing_nodes(
    pillar: str, entry: dict[str, str] | None
) -> None:
    declared = yaml.safe_load(pillar)
    settings = declared["metalk8s_expand"]
    settings["nodes"] = entry and {**settings["nodes"], "future": entry}
    on("bootstrap", "tee", PILLAR, stdin=yaml.safe_dump(declared))
    process = on("bootstrap", "salt", "--out=json", "--static", "bootstrap", "pillar.items")
    minion_pillar = json.loads(process.stdout)["bootstrap"]
    assert minion_pillar.get("_errors") is None
    assert minion_pillar["x509_signing_policies"]
    code, status, _ = runner("status")
    assert code == (2 if entry else 0), status
    assert "bootstrap" in status["undeclared"]
    assert not entry or "future" in status["error"]["text"]


def test_first_commands_of_readme_run_on_the_bootstrap_node() -> None:
    commands = re.findall(r"^ +(metalk8s-expand \w+)", README.read_text(), re.MULTILINE)
    functions = [command.split()[1] for command in commands]
    assert functions == ["host_keys", "plan", "prepare", "expand"]
    previews = [f"{command} test=True" for command in commands]
    process = on(
        "bootstrap", "bash", "-ec", "; ".join([*previews, "metalk8s-expand status --verbose"])
    )
    assert "Plan: " in process.stdout, process.stdout + process.stderr
    assert f"networks.pod: 10.233.0.0/16, from {FILE}" in process.stdout
