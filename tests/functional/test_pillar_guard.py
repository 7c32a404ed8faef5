"""A mistake in the declaration fails our commands, and leaves the master's pillar usable."""

from __future__ import annotations

import dataclasses
import json
import logging
import shutil
import sys
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest
import salt.pillar
from saltfactories.daemons.master import SaltMaster
from saltfactories.manager import FactoriesManager

from metalk8s_expand.cluster.config.node_entry import NODE_KEYS
from metalk8s_expand.cluster.config.settings import KEYS
from metalk8s_expand.cluster.nodes.spec import SshSpec
from metalk8s_expand.pillar_guard.isolation import remove_guard
from metalk8s_expand.platform.errors import SettingsError
from metalk8s_expand.platform.salt.pillar import read_declared_pillar
from metalk8s_expand.platform.salt.pillar_overlay import MIN_NODES, PillarOverlay
from tests import extension, masters
from tests.functional.forked_run import run_forked

MASTER = "lab_master"
SALTENV = "metalk8s-134.0.0"
TOP, DECLARATION = "top.sls", "metalk8s_expand.sls"
TOP_TEXT = f"base:\n  {MASTER}:\n    - metalk8s_expand\n"
NODE = "    w-1: {profile: worker, address: 192.0.2.1}\n"
VALID = f"metalk8s_expand:\n  nodes:\n{NODE}"
DECLARED = {"nodes": {"w-1": {"profile": "worker", "address": "192.0.2.1"}}}
# What MetalK8s's own external pillar provides.
METALK8S = {"networks": {"pod": "10.233.0.0/16"}, "metalk8s": {"nodes": {"boot": {}}}}


def nest_aliases(template: str) -> str:
    """Return a declaration in which each of 30 anchors repeats the previous one nine times."""
    lines = ["metalk8s_expand:", "  a0: &a0 {x: 1}"]
    for level in range(1, 30):
        aliases = ", ".join([f"*a{level - 1}"] * 9)
        lines.append(f"  a{level}: &a{level} {template % aliases}")
    return "\n".join(lines) + "\n"


@dataclass
class Site:
    master: SaltMaster
    opts: dict[str, Any]
    directory: Path

    def write(self, files: dict[str, str | bytes | None]) -> None:
        for name, content in files.items():
            path = self.directory / name
            if content is None:
                path.unlink()
            else:
                path.write_bytes(content.encode() if isinstance(content, str) else content)

    def compile(self, minion: str = MASTER, **options: Any) -> Any:
        opts = {**self.opts, "pillar": {}, **options}
        return salt.pillar.Pillar(opts, {"id": minion}, minion, SALTENV).compile_pillar()

    def compile_without_guard(self, minion: str = MASTER) -> Any:
        return self.compile(minion, pillar_roots=remove_guard(self.opts["pillar_roots"]))


@pytest.fixture
def site(salt_factories: FactoriesManager, tmp_path: Path) -> Site:
    """Return a master with the pillar roots that the installer writes, and a valid declaration."""
    guard = tmp_path / "metalk8s_expand" / "pillar_guard"
    shutil.copytree(extension.PACKAGE / "pillar_guard", guard)
    for name in ("declaration", "states", "theirs"):
        (tmp_path / name).mkdir()
    (tmp_path / "states/upgrade.sls").write_text("upgrade: test.succeed_without_changes\n")
    (tmp_path / "theirs.json").write_text(json.dumps(METALK8S))
    master = masters.master(
        salt_factories,
        tmp_path / "master",
        file_roots={SALTENV: [str(tmp_path / "states")]},
        pillar_roots={
            SALTENV: [str(tmp_path / "theirs")],
            "base": [str(guard), str(tmp_path / "declaration")],
        },
        ext_pillar_first=True,
        ext_pillar=[{"cmd_json": f"cat {tmp_path}/theirs.json"}],
    )
    site = Site(master, masters.opts(master), tmp_path / "declaration")
    site.write({TOP: TOP_TEXT, DECLARATION: VALID})
    return site


def test_valid_declaration_is_only_in_the_pillar_of_the_master(site: Site) -> None:
    library = sys.modules["metalk8s_expand"]

    assert site.compile() == {**METALK8S, "metalk8s_expand": DECLARED}
    assert site.compile("w-1") == METALK8S
    assert site.compile("other_master") == METALK8S
    assert read_declared_pillar(site.opts) == DECLARED
    assert sys.modules["metalk8s_expand"] is library


# The files of each mistake, the file that the error names, and its line where there is one.
MISTAKES: dict[str, tuple[dict[str, Any], str, int | None]] = {
    "duplicate node": ({DECLARATION: VALID + NODE}, DECLARATION, 4),
    "unclosed brace": ({DECLARATION: VALID + "    w-2: {a: b]\n"}, DECLARATION, 4),
    "tab": ({DECLARATION: VALID + "\tw-2: {}\n"}, DECLARATION, 4),
    "unknown alias": ({DECLARATION: VALID + "    w-2: *nothing\n"}, DECLARATION, 4),
    "unknown tag": ({DECLARATION: VALID + "    w-2: !vault x\n"}, DECLARATION, 4),
    "control character": ({DECLARATION: VALID + "    w-2: \x1b[0m\n"}, DECLARATION, 4),
    "two documents": ({DECLARATION: f"{VALID}---\n{VALID}"}, DECLARATION, 4),
    "jinja syntax": ({DECLARATION: VALID + "{% endfor %}\n"}, DECLARATION, 4),
    "jinja variable": ({DECLARATION: VALID + "x: {{ nope.nope }}\n"}, DECLARATION, 4),
    "jinja import": ({DECLARATION: "{% import 'nope' as x %}\n" + VALID}, DECLARATION, None),
    "utf-16": ({DECLARATION: VALID.encode("utf-16")}, DECLARATION, None),
    "latin-1": ({DECLARATION: f"{VALID}# caf\u00e9\n".encode("latin-1")}, DECLARATION, 4),
    "markdown fence": ({DECLARATION: f"```yaml\n{VALID}```\n"}, DECLARATION, 1),
    "tilde fence": ({DECLARATION: f"~~~\n{VALID}"}, DECLARATION, 1),
    "list": ({DECLARATION: "- w-1\n"}, DECLARATION, None),
    "wrong first key": ({DECLARATION: VALID.replace("_expand", "")}, DECLARATION, None),
    "missing file": ({DECLARATION: None}, DECLARATION, None),
    "missing include": ({DECLARATION: VALID + "include: [rack]\n"}, "rack.sls", None),
    "broken include": ({DECLARATION: VALID + "include: [rack]\n", "rack.sls": "a: b: c"}, "rack.sls", 1),
    "include is no list": ({DECLARATION: VALID + "include: rack\n"}, DECLARATION, None),
    "include of a number": ({DECLARATION: VALID + "include: [12]\n"}, DECLARATION, None),
    "broken second file": ({TOP: TOP_TEXT + "    - rack\n", "rack.sls": "metalk8s_expand: b: c"}, "rack.sls", 1),
    "alias bomb": ({DECLARATION: nest_aliases("[%s]")}, DECLARATION, 7),
    "merge key bomb": ({DECLARATION: nest_aliases("{<<: [%s]}")}, DECLARATION, 7),
    "recursive alias": ({DECLARATION: "metalk8s_expand: &a\n  nodes: *a\n"}, DECLARATION, 1),
    "nested 400 deep": ({DECLARATION: VALID + "    w-2: " + "{a: " * 400 + "}" * 400}, DECLARATION, 4),
    "nested 100,000 deep": ({DECLARATION: VALID + "    w-2: " + "[" * 10**5 + "]" * 10**5}, DECLARATION, 4),
    "100,000 unclosed brackets": ({DECLARATION: VALID + "    w-2: " + "[" * 10**5}, DECLARATION, 4),
    "100,000 dashes": ({DECLARATION: VALID + "    w-2:\n    " + "- " * 10**5}, DECLARATION, 5),
    "nested by aliases": ({DECLARATION: VALID + "  a0: &a0 []\n" + "".join(f"  a{n + 1}: &a{n + 1} [*a{n}]\n" for n in range(400))}, DECLARATION, None),
    "nested JSON": ({DECLARATION: '#!json\n{"metalk8s_expand": ' + "[" * 400 + "]" * 400 + "}"}, DECLARATION, None),
    "top has MetalK8s's saltenv": ({TOP: TOP_TEXT.replace("base", SALTENV)}, TOP, None),
    "top is missing": ({TOP: None}, TOP, None),
}  # fmt: skip
# These are not in the declaration, so Salt reports them too: see test_pillar_transparency.py.
OTHER_MISTAKES: dict[str, tuple[dict[str, Any], str, int | None]] = {
    "broken other file": ({TOP: TOP_TEXT + "    - ntp\n", "ntp.sls": "a: b: c"}, "ntp.sls", 1),
    "top is no YAML": ({TOP: TOP_TEXT + "  a: b: c\n"}, TOP, 4),
    "top has a Jinja error": ({TOP: TOP_TEXT + "{% endfor %}\n"}, TOP, 4),
    "top is a string": ({TOP: "base\n"}, TOP, None),
    "top has an empty target": ({TOP: f"base:\n  {MASTER}:\n"}, TOP, None),
    "top has an unknown saltenv": ({TOP: TOP_TEXT.replace("base", "bsae")}, TOP, None),
}


@pytest.mark.parametrize("mistake", MISTAKES)
def test_mistake_fails_only_our_commands(site: Site, mistake: str) -> None:
    files, culprit, line = MISTAKES[mistake]
    site.write(files)

    assert site.compile() == METALK8S
    assert site.compile("w-1") == METALK8S
    assert_mistake_is_reported(site, culprit, line)


@pytest.mark.parametrize("mistake", OTHER_MISTAKES)
def test_our_commands_locate_a_mistake_outside_the_declaration(site: Site, mistake: str) -> None:
    files, culprit, line = OTHER_MISTAKES[mistake]
    site.write(files)

    assert_mistake_is_reported(site, culprit, line)


def assert_mistake_is_reported(site: Site, culprit: str, line: int | None) -> None:
    with pytest.raises(SettingsError) as error:
        read_declared_pillar(site.opts)
    problem = str(error.value.problems[0])
    assert str(site.directory / culprit) in problem
    assert line is None or f"line {line}" in problem


@pytest.mark.parametrize(
    "stray", ["networks:", "networks: {pod: x}", "certificates:", "_errors: [x]"]
)
def test_unindented_section_does_not_override_metalk8s(site: Site, stray: str) -> None:
    site.write({DECLARATION: f"{VALID}{stray}\nsite: paris\n"})

    assert site.compile() == {**METALK8S, "metalk8s_expand": DECLARED, "site": "paris"}


def test_every_unindented_key_is_reported(site: Site) -> None:
    keys = {*KEYS, *NODE_KEYS, *(field.name for field in dataclasses.fields(SshSpec))}
    nodes = "w-1: {labels: {}}\nw-2: {address: 192.0.2.2}\nw-3: {profile: x, address: y, typo: z}\n"
    for stray in [*(f"{key}:" for key in keys), *nodes.splitlines()]:
        site.write({DECLARATION: f"{VALID}{stray}\n"})
        assert_mistake_is_reported(site, DECLARATION, None)


def test_keys_of_others_may_stand_beside_the_declaration(site: Site) -> None:
    others = "site: paris\nx-worker: &w {profile: worker}\nproxy: {address: a, scheme: b}\n"
    site.write({
        DECLARATION: f"{others}{VALID}metalk8s_expand_run: {{}}\ninclude: [theirs]\n",
        "theirs.sls": "nodes: {db: {address: 192.0.2.7}}\n",
    })  # fmt: skip

    assert read_declared_pillar(site.opts) == DECLARED


def test_leading_zero_does_not_make_a_number_octal(site: Site) -> None:
    site.write({DECLARATION: VALID + "  defaults: {ssh: {port: 022}}\n"})

    assert read_declared_pillar(site.opts)["defaults"]["ssh"]["port"] == 22


def test_other_files_of_the_operator_are_served_despite_a_mistake(site: Site) -> None:
    site.write({TOP: TOP_TEXT + "  '*': [ntp]\n", "ntp.sls": "ntp: {{ grains.id }}\n"})
    assert site.compile() == {**METALK8S, "metalk8s_expand": DECLARED, "ntp": MASTER}

    site.write({DECLARATION: VALID + NODE})

    assert site.compile() == {**METALK8S, "ntp": MASTER}
    assert site.compile("w-1") == {**METALK8S, "ntp": "w-1"}


def test_declaration_may_use_jinja_includes_and_aliases(site: Site) -> None:
    site.write({
        DECLARATION: "{% import_yaml 'hosts.yaml' as hosts %}\ninclude: [rack]\n"
        "metalk8s_expand: {nodes: {{ hosts | json }}}\n",
        "hosts.yaml": NODE,
        "rack.sls": "metalk8s_expand: {nodes: {w-2: &w {profile: worker}, w-3: {<<: *w}}}\n",
    })  # fmt: skip

    declared = site.compile()["metalk8s_expand"]

    assert declared["nodes"].keys() == {"w-1", "w-2", "w-3"}
    assert declared == read_declared_pillar(site.opts)


def test_earlier_top_file_of_the_operator_gets_the_guarded_declaration(site: Site) -> None:
    operator_root = site.directory.parent / "own"
    operator_root.mkdir()
    (operator_root / TOP).write_text(TOP_TEXT)
    roots = {"base": [str(operator_root), *site.opts["pillar_roots"]["base"]]}
    assert site.compile(pillar_roots=roots)["metalk8s_expand"] == DECLARED

    site.write({DECLARATION: VALID + NODE})

    assert site.compile(pillar_roots=roots) == METALK8S


def test_deployment_of_a_large_fleet_still_sees_only_its_own_node(site: Site) -> None:
    site.write({DECLARATION: VALID + NODE.replace("1", "2")})

    options = PillarOverlay(site.opts, MIN_NODES).options("w-1")

    assert site.compile(**options)["metalk8s_expand"] == DECLARED


def test_file_that_imports_the_declaration_sees_all_nodes_of_a_large_fleet(site: Site) -> None:
    site.write({
        TOP: TOP_TEXT + "    - hosts\n",
        DECLARATION: VALID + NODE.replace("1", "2"),
        "hosts.sls": "{% import_yaml 'metalk8s_expand.sls' as d %}\n"
        "hosts: {{ d.metalk8s_expand.nodes | length }}\n",
    })  # fmt: skip

    options = PillarOverlay(site.opts, MIN_NODES).options("w-1")

    assert site.compile(**options)["hosts"] == 2


@pytest.mark.parametrize("mistake", ["    a: b: c", "{{ nope.nope }}", "{% endfor %}"])
def test_lines_around_a_mistake_are_not_logged(
    site: Site, caplog: pytest.LogCaptureFixture, mistake: str
) -> None:
    site.write({DECLARATION: f"{VALID}    password: hunter2\n{mistake}\n"})

    with caplog.at_level(logging.INFO):
        site.compile()
        with pytest.raises(SettingsError) as error:
            read_declared_pillar(site.opts)

    assert "metalk8s_expand.status" in caplog.text
    assert "hunter2" not in caplog.text + str(error.value)


@pytest.mark.slow
def test_orchestration_runs_while_our_command_fails(site: Site) -> None:
    site.write({DECLARATION: VALID + NODE})

    upgrade = run_forked(site.master, "state.orchestrate", "upgrade", f"saltenv={SALTENV}")
    manifest = run_forked(site.master, "metalk8s_expand.manifest", "w-1")

    assert upgrade.returncode == 0, upgrade
    assert manifest.returncode == 2, manifest
    assert manifest.data["error"]["type"] == "SettingsError"


def add_earlier_root(site: Site, files: dict[str, str]) -> None:
    """Put a pillar root of the operator before the installer's."""
    root = site.directory.parent / "earlier"
    root.mkdir()
    for name, content in files.items():
        (root / name).write_text(content)
    site.opts["pillar_roots"]["base"].insert(0, str(root))


def test_top_file_may_name_a_file_of_an_earlier_root(site: Site) -> None:
    add_earlier_root(site, {"ntp.sls": "ntp: pool\n"})
    site.write({TOP: TOP_TEXT + "  '*': [ntp]\n"})

    assert site.compile() == {**METALK8S, "metalk8s_expand": DECLARED, "ntp": "pool"}


def test_declaration_in_an_earlier_root_keeps_the_other_files(site: Site) -> None:
    add_earlier_root(site, {DECLARATION: VALID})
    site.write({DECLARATION: None, TOP: TOP_TEXT + "    - ntp\n", "ntp.sls": "ntp: pool\n"})

    assert site.compile() == {**METALK8S, "metalk8s_expand": DECLARED, "ntp": "pool"}


@pytest.mark.parametrize("hidden_top", [None, "a: b: c"])
def test_top_file_that_an_earlier_one_hides_is_not_read(site: Site, hidden_top: str | None) -> None:
    add_earlier_root(site, {TOP: TOP_TEXT})
    site.write({TOP: hidden_top})

    assert site.compile() == {**METALK8S, "metalk8s_expand": DECLARED}


# Salt 3006 gives the external pillar to ``pillar``, but not to ``pillar.get``, with or without the
# guard. So these tests compare ``b`` with what Salt compiles on its own.
READS_EXTERNAL_PILLAR = (
    "a: {{ pillar.networks.pod }}\nb: {{ salt['pillar.get']('networks:pod') }}\n"
)


def test_files_of_the_operator_see_the_external_pillar(site: Site) -> None:
    top = TOP_TEXT + "  'I@networks:pod:10*': [{match: compound}, pods]\n"
    site.write({TOP: top, "pods.sls": READS_EXTERNAL_PILLAR})
    pods = METALK8S["networks"]["pod"]
    unguarded = site.compile_without_guard()

    assert site.compile() == {
        **METALK8S,
        "metalk8s_expand": DECLARED,
        "a": pods,
        "b": unguarded["b"],
    }


def test_files_of_metalk8s_still_see_the_external_pillar(site: Site) -> None:
    theirs = site.directory.parent / "theirs"
    (theirs / TOP).write_text(f"{SALTENV}: {{'I@networks:pod:10*': [{{match: compound}}, role]}}")
    (theirs / "role.sls").write_text(READS_EXTERNAL_PILLAR)

    for minion in (MASTER, "w-1"):
        pillar = site.compile(minion)
        assert pillar["a"] == METALK8S["networks"]["pod"]
        assert pillar["b"] == site.compile_without_guard(minion)["b"]
