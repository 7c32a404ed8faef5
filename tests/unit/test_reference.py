"""The generated pages and the files in ``pillar/`` agree with the code."""

from __future__ import annotations

import os
import re
from pathlib import Path

import pytest
import yaml

from docs import generate
from docs.generator import errors, json_output
from docs.generator.reference import PAGE
from metalk8s_expand.cluster.config.preflight import CHECK_NAMES
from metalk8s_expand.cluster.config.settings import Settings
from metalk8s_expand.cluster.hosts import roster
from metalk8s_expand.cluster.nodes.roles import PROFILES
from metalk8s_expand.operations.preflight.trials import DNF_TIMEOUT_S
from metalk8s_expand.platform.kubernetes.client import find_kubeconfig
from metalk8s_expand.platform.salt import cache, capacity

pytestmark = pytest.mark.heavy


@pytest.fixture(scope="module")
def generated() -> dict[Path, str]:
    return generate.written()


@pytest.fixture
def reference(generated: dict[Path, str]) -> str:
    return generated[PAGE]


def read_section(page: str, title: str) -> str:
    """Return the text between this heading and the next one of any level."""
    return re.split(r"\n##+ ", page.split(f"## {title}\n")[1])[0]


def read_rows(page: str, title: str) -> dict[str, list[str]]:
    """Return the cells of the table in a section, by the first cell of their row."""
    lines = [line for line in read_section(page, title).splitlines() if line.startswith("|")]
    rows = [[cell.strip() for cell in line.split("|")[1:-1]] for line in lines[2:]]
    return {name.strip("`"): cells for name, *cells in rows}


def test_generated_files_are_up_to_date(generated: dict[Path, str]) -> None:
    for path, text in generated.items():
        if os.environ.get("UPDATE_GOLDEN"):
            path.write_text(text, encoding="utf-8")
        assert text == path.read_text(encoding="utf-8"), f"{path}: run python docs/generate.py"


def test_page_of_errors_has_one_line_for_a_code(generated: dict[Path, str]) -> None:
    table = read_section(generated[errors.PAGE], "Codes")
    codes = re.findall(r"^\| `([\w-]+)` \| \S", table, re.MULTILINE)

    assert len(codes) == len(set(codes))
    assert {"host-down", "host-is-on", "internal-error", "deployment", *CHECK_NAMES} <= set(codes)


@pytest.mark.parametrize(
    ("key", "kind"),
    [
        ("nodes", "mapping"),
        ("preflight:skip", "list"),
        ("canary", "true or false; default true"),
        ("defaults:profile", "text"),
    ],
)
def test_reference_gives_the_type_of_a_pillar_key(reference: str, key: str, kind: str) -> None:
    assert f"| `{key}` | {kind} |" in reference


def test_reference_shows_the_example_of_a_state_as_yaml(reference: str) -> None:
    assert (
        "```yaml\nAdd worker-1:\n  metalk8s_expand.added:\n    - name: worker-1\n```" in reference
    )
    assert "code-block" not in reference


def test_max_parallel_gives_the_limits_of_the_master(reference: str) -> None:
    _, meaning = read_rows(reference, "Declaration")["max_parallel"]
    memory_mb = capacity.MEMORY_PER_DEPLOYMENT_MB / capacity.DEPLOYMENT_MEMORY_SHARE

    assert f"{capacity._compute_worker_limit(12, 100).maximum} with MetalK8s's default" in meaning
    assert f"a CPU core for every {capacity.DEPLOYMENTS_PER_CORE} nodes" in meaning
    assert f"{memory_mb:.0f} MB of memory" in meaning


def test_every_check_has_a_severity_and_a_requirement(reference: str) -> None:
    rows = read_rows(reference, "Preflight checks")

    assert list(rows) == list(CHECK_NAMES)
    assert all(severity and requirement for severity, requirement, _ in rows.values())
    assert rows["clock"][::2] == ["error", "`clock_skew_s`"]


def test_limits_of_a_check_leave_out_the_notes_for_developers(reference: str) -> None:
    limits = read_rows(reference, "Limits of the checks")

    assert limits["bgp"][0].startswith("It connects from the bootstrap node")
    assert "stale-node" not in limits
    assert ("three minutes" in limits["repositories"][0], DNF_TIMEOUT_S) == (True, 180)


def test_profiles_say_what_runs_on_their_nodes(reference: str) -> None:
    rows = read_rows(reference, "Profiles")

    assert list(rows) == list(PROFILES)
    assert rows["control-plane"] == ["master, etcd", "master, etcd", "control plane"]
    assert rows["worker-infra"] == ["infra", "", "infra services, workloads"]


def test_master_options_take_effect_as_they_are_shown(reference: str, tmp_path: Path) -> None:
    snippet = read_section(reference, "Master options").split("```")[1].removeprefix("yaml")
    snippet = re.sub(r"keep_reports: \d+", "keep_reports: 7", snippet)
    opts = {**yaml.safe_load(snippet), "cachedir": str(tmp_path)}
    kubeconfig = find_kubeconfig(opts)

    assert kubeconfig.path == "/etc/salt/metalk8s-expand.kubeconfig"
    assert kubeconfig.context == "metalk8s-expand"
    assert cache._read_report_retention(opts) == 7
    assert roster.build_settings(opts, Settings()).known_hosts == "/etc/salt/known_hosts"
    assert not re.search(r"metalk8s_expand:\w", reference)


@pytest.mark.parametrize("table", json_output.TABLES, ids=lambda table: next(iter(table.meanings)))
def test_every_json_key_and_value_has_a_meaning(table: json_output.Table) -> None:
    assert set(table.meanings) == set(table.names), "update docs/generator/json_output.py"


def test_every_exit_code_has_a_meaning(generated: dict[Path, str]) -> None:
    page = generated[errors.PAGE]

    assert list(read_rows(page, "Exit codes")) == ["0", *read_rows(page, "Classes")]
