"""Test the extension inside a MetalK8s tree.

It shadows no file of MetalK8s, calls the deployment of MetalK8s, and adopts its result.
"""

from __future__ import annotations

import json
import os
import re
import shutil
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest
import salt.config
from saltfactories.manager import FactoriesManager

from metalk8s_expand.platform.salt.pillar import read_declared_pillar
from tests import extension, masters
from tests.functional import metalk8s_tree

ROOT = Path(__file__).resolve().parents[2]
KINDS = ("modules", "output", "pillar", "roster", "runners", "states", "utils")
THEIRS, NEXT = "metalk8s-2.0", "metalk8s-2.1"

PREPARED = """
import json, sys
import salt.config, salt.loader, salt.utils.extmods
given = json.loads(sys.argv[1])
base = given["base"]
opts = salt.config.master_config(None)
opts.update({"root_dir": base, "cachedir": base + "/cache", "extension_modules": base + "/ext", "pki_dir": base + "/pki",
             "sock_dir": base + "/sock", "conf_file": base + "/master", "id": "boot_master", "log_file": base + "/log",
             "file_roots": given["file_roots"], "pillar_roots": {"base": [base + "/pillar"]},
             "grains_cache": True, "enable_fqdns_grains": False,
             # Roots that have just changed are looked at, not what was listed in them up to 20 s ago.
             "fileserver_list_cache_time": 0})
"""

SYNC_AND_LOAD = (
    PREPARED
    + """
opts["grains"] = {"kernel": "Linux", "os": "Debian", "os_family": "Debian"}
for saltenv in given["sync"]:
    for kind in given["kinds"]:
        salt.utils.extmods.sync(opts, kind, saltenv=saltenv)
utils = salt.loader.utils(opts)
modules = salt.loader.minion_mods(opts, utils=utils)
loaders = {"modules": modules, "roster": salt.loader.roster(opts, runner={}, utils=utils),
           "runners": salt.loader.runner(opts, utils=utils), "states": salt.loader.states(opts, modules, utils, serializers=None)}
found = {}
for kind, loader in loaders.items():
    theirs = {name.partition(".")[0] for name in loader if name.endswith(".whose")}
    ours = {name.partition(".")[0] for name in loader if name.startswith("metalk8s_expand")}
    found[kind] = {**{name: "theirs" for name in theirs}, **{name: "ours" for name in ours}}
roster = loaders["roster"]
found["kubernetes"] = "theirs" if "kubernetes.whose" in roster else "ours" if "kubernetes.targets" in roster else None
print(json.dumps(found))
"""
)

CHAIN = (
    PREPARED
    + """
import time
import salt.client
from metalk8s_expand.platform.salt import orchestrations
from metalk8s_expand.platform.salt.file_server import FileServer
from metalk8s_expand.cluster.nodes.spec import NodeSpec
from metalk8s_expand.platform.salt import orchestration_result
from metalk8s_expand.platform.salt.saltenv import DEPLOY_NODE_SLS
from metalk8s_expand.operations.preflight.cluster_checks import find_saltenv_blockers

class Wire:
    '''Instead of the master and its minions; what they return is what those return.'''

    def __init__(self, *args, **kwargs): pass
    def __enter__(self): return self
    def __exit__(self, *args): pass

    def cmd_iter(self, tgt, fun, *args, **kwargs):
        told = given["replies"].get(str(tgt) + " " + fun)
        plain = {"ret": True, "retcode": 0, "jid": "1"}
        ran = {"file_|-a_|-a_|-managed": {"result": True, "changes": {"new": 1}, "comment": "", "__run_num__": 0, "name": "a"}}
        state = {"ret": ran, "out": "highstate", "retcode": 0, "jid": "2"}
        names = tgt.split(",") if isinstance(tgt, str) else tgt
        for name in names:
            yield {name: told or (state if fun.startswith("state.") else plain)}

salt.client.get_local_client = Wire
opts["pillar_roots"] = {"metalk8s-2.0": [base + "/pillar"]}
jobs = orchestrations.Orchestrations(opts)
# Fill the cache of grains, or all jobs would collect them at the same time.
salt.config.mminion_config(opts["conf_file"], opts)
started, found = {}, {}
for name, saltenv in given["runs"]:
    started[name + " " + saltenv] = job = jobs.generate_job_id()
    jobs.start(job, DEPLOY_NODE_SLS, saltenv, {"orchestrate": {"node_name": name, "epoch": 7}})
end = time.monotonic() + 240
while len(found) < len(started) and time.monotonic() < end:
    for title, job in started.items():
        assert jobs.pop_started_states(job) == [], "the event bus is silent"
        answer = jobs.result(job)
        if answer is not None and title not in found:
            found[title] = {"problems": orchestration_result.find_problems(answer), "answer": answer,
                            "states": [(state.name, state.ok) for state in orchestration_result.parse_states(answer)]}
    time.sleep(0.3)
files = FileServer(opts)
nodes = [NodeSpec("w-1", "2.0", (), ()), NodeSpec("w-2", "9", (), ()), NodeSpec("w-3", "empty", (), ())]
found["environments"] = find_saltenv_blockers(files, nodes)
print(json.dumps(found, default=str))
"""
)


def run(program: str, base: Path, path: Path, timeout: int = 300, **given: Any) -> Any:
    """Run a program with a fresh Salt configuration in ``base``, and return its JSON output.

    ``path`` is put on PYTHONPATH. It may contain the extension.
    """
    for name in ("cache/proc", "pki", "pillar"):
        (base / name).mkdir(parents=True, exist_ok=True)
    environment = {**os.environ, "PYTHONPATH": str(path)}
    command = [sys.executable, "-c", program, json.dumps({"base": str(base), **given})]
    with ExitStack() as buses:
        for bus in masters.silent_bus(base / "sock"):
            buses.enter_context(bus)
        result = subprocess.run(
            command,
            capture_output=True,
            text=True,
            timeout=timeout,
            env=environment,
            cwd=base,
            check=False,
        )
    assert result.returncode == 0, result.stderr
    return json.loads(result.stdout.splitlines()[-1])


@pytest.fixture(scope="module")
def theirs(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return metalk8s_tree.make(tmp_path_factory.mktemp("theirs"))


@pytest.fixture(scope="module")
def ours(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Copy the files of a synced installation: plugins and library, without the SLS."""
    base = tmp_path_factory.mktemp("ours")
    for kind in KINDS:
        shutil.copytree(
            ROOT / "salt" / f"_{kind}",
            base / f"_{kind}",
            ignore=shutil.ignore_patterns("__pycache__"),
        )
    return base


@pytest.fixture
def load(theirs: Path, ours: Path, tmp_path: Path) -> Any:
    def loaded(*sync: str, site: Path | None = None, **roots: list[Path]) -> Any:
        named = {
            saltenv.replace("_", "-").replace("v", "."): list(map(str, paths))
            for saltenv, paths in roots.items()
        }
        return run(
            SYNC_AND_LOAD, tmp_path, site or tmp_path, file_roots=named, sync=sync, kinds=KINDS
        )

    return loaded


def our_names(kind: str) -> set[str]:
    names = set()
    for path in (ROOT / "salt" / f"_{kind}").glob("*"):
        if path.stem.startswith("__"):
            continue
        names.add(path.stem)
        if path.is_file():
            names |= set(re.findall(r'^__virtualname__ = "(\w+)"', path.read_text(), re.MULTILINE))
    return names


def their_names(kind: str) -> set[str]:
    files = metalk8s_tree.NAMES.get(kind, {})
    return {*files, *filter(None, files.values())}


def test_no_plugin_is_in_both_trees() -> None:
    both = {(kind, name) for kind in KINDS for name in our_names(kind) & their_names(kind)}
    assert both == set()


def everything(found: Any) -> None:
    """Assert that all MetalK8s modules come from MetalK8s, and that the extension is loaded too."""
    for kind in ("modules", "runners", "states"):
        expected = {virtual or file for file, virtual in metalk8s_tree.NAMES[kind].items()}
        assert {name for name, owner in found[kind].items() if owner == "theirs"} >= expected
    assert found["runners"]["metalk8s_expand"] == "ours"
    assert found["roster"]["metalk8s_expand"] == "ours"
    assert found["states"]["metalk8s_expand_node"] == "ours"


@pytest.mark.slow
def test_synced_extension_shadows_nothing(load: Any, theirs: Path, ours: Path) -> None:
    owners = load(THEIRS, metalk8s_2v0=[theirs, ours])
    everything(owners)
    assert owners["kubernetes"] == "theirs"


@pytest.mark.slow
def test_installed_extension_shadows_nothing(load: Any, theirs: Path, wheel: Path) -> None:
    owners = load(THEIRS, site=wheel, metalk8s_2v0=[theirs])
    everything(owners)
    assert owners["kubernetes"] == "theirs"


@pytest.mark.full
def test_extension_before_metalk8s_shadows_nothing(load: Any, theirs: Path, ours: Path) -> None:
    owners = load(THEIRS, metalk8s_2v0=[ours, theirs])
    everything(owners)
    assert owners["kubernetes"] == "theirs"


@pytest.mark.full
def test_sync_of_other_saltenv_removes_plugins_missing_in_it(
    load: Any, theirs: Path, ours: Path
) -> None:
    """Salt's clean_dynamic_modules removes plugins that the synced saltenv does not have.

    Therefore every synced saltenv has both directories, and base is never synced.
    """
    owners = load(THEIRS, NEXT, metalk8s_2v0=[theirs, ours], metalk8s_2v1=[theirs])
    assert "metalk8s_expand" not in owners["runners"]
    owners = load(THEIRS, "base", metalk8s_2v0=[theirs, ours], base=[ours])
    assert owners["runners"] == {"metalk8s_expand": "ours"}
    everything(load(THEIRS, NEXT, metalk8s_2v0=[theirs, ours], metalk8s_2v1=[theirs, ours]))


def test_configuration_files_join_roots_of_saltenv(tmp_path: Path) -> None:
    """This is why the extension's configuration file only needs to list its own directory."""
    (tmp_path / "master.d").mkdir()
    (tmp_path / "master").write_text("id: boot\n")
    (tmp_path / "master.d" / "99-metalk8s-roots.conf").write_text(
        json.dumps({"file_roots": {THEIRS: ["/theirs"], NEXT: ["/next"]}})
    )
    (tmp_path / "master.d" / "zz-metalk8s-expand.conf").write_text(
        json.dumps({"file_roots": {THEIRS: ["/ours"]}})
    )
    file_roots = salt.config.master_config(str(tmp_path / "master"))["file_roots"]
    assert (file_roots[THEIRS], file_roots[NEXT]) == (["/theirs", "/ours"], ["/next"])


def test_declaration_is_found_next_to_metalk8s_pillar(
    salt_factories: FactoriesManager, tmp_path: Path
) -> None:
    """The MetalK8s pillar is in its own saltenv.

    Its top file matches on keys that only its external pillar provides.
    """
    tops = {
        "theirs": {
            THEIRS: {
                "*": ["repositories"],
                "metalk8s:nodes:boot:roles:master": [{"match": "pillar"}, "master"],
            }
        },
        "ours": {"base": {"boot_master": ["metalk8s_expand"]}},
    }
    sls_files = {
        "theirs/repositories": {"repo": {"local_mode": False}},
        "theirs/master": {"certificates": {}},
        "ours/metalk8s_expand": {"metalk8s_expand": {"nodes": {"w-1": {"profile": "worker"}}}},
    }
    for name, top in tops.items():
        (tmp_path / name).mkdir()
        (tmp_path / name / "top.sls").write_text(json.dumps(top))
    for name, content in sls_files.items():
        (tmp_path / f"{name}.sls").write_text(json.dumps(content))
    roots = {THEIRS: [str(tmp_path / "theirs")], "base": [str(tmp_path / "ours")]}
    master = masters.master(
        salt_factories,
        tmp_path / "master",
        pillar_roots=roots,
        ext_pillar_first=True,
        ext_pillar=[{"metalk8s_nodes": "/absent"}],
    )
    opts = {**masters.opts(master), "id": "boot_master"}
    assert read_declared_pillar(opts) == {"nodes": {"w-1": {"profile": "worker"}}}


FAILED_STATES = {
    "file_|-a_|-a_|-managed": {"result": True, "changes": {}, "comment": "", "__run_num__": 0, "__id__": "Write a", "name": "a"},
    "service_|-b_|-b_|-running": {"result": False, "changes": {}, "comment": "kubelet is dead", "__run_num__": 1, "__id__": "Run b", "name": "b"},
}  # fmt: skip
# The returns of minions by name and function, as Salt's client reports them.
REPLIES = {
    "w-silent saltutil.sync_all": {"failed": True},
    "w-broken state.highstate": {"ret": FAILED_STATES, "out": "highstate", "retcode": 2, "jid": "3"},
    "w-unrendered state.highstate": {"ret": ["Rendering SLS 'x' failed: Jinja variable 'y' is undefined"], "out": "highstate", "retcode": 1, "jid": "4"},
    "w-mute state.highstate": {"failed": True},
    "w-function saltutil.sync_all": {"ret": "'saltutil.sync_all' is not available.", "retcode": 254, "jid": "5"},
    "boot ps.pkill": {"ret": "The minion function caused an exception", "failed": True, "retcode": 0},
}  # fmt: skip
# The text that the report must contain for each node, or "" if its deployment succeeds.
VERDICTS = {
    "w-good": "",
    "e-good": "",
    "e-degraded": "state 'Register host e-degraded as part of etcd cluster'",
    "w-broken": "state 'Run the highstate': on w-broken, state 'Run b': kubelet is dead (job 3)",
    "w-unrendered": "on w-unrendered: Rendering SLS 'x' failed: Jinja variable 'y' is undefined (job 4)",
    "w-mute": "state 'Run the highstate': on w-mute: it did not return",
    "w-silent": "state 'Sync module on the node': on w-silent: it did not return",
    "w-function": "on w-function: 'saltutil.sync_all' is not available. (job 5)",
    "w-returns": "state 'Wait minion available': the runner returned a failure: Minion failed to respond after 10 retries: w-returns",
    "w-raises": "state 'Wait minion available': Exception: Minion failed to respond after 10 retries: w-raises",
    "w-type": "state 'Wait minion available': Passed invalid arguments: unsupported operand",
    "w-unlabelled": "the orchestration returned no states",
}


@pytest.fixture(scope="module")
def chained(theirs: Path, tmp_path_factory: pytest.TempPathFactory) -> Any:
    """Run real orchestrations of the MetalK8s tree, each in its own process of Salt.

    Only the connection to the minions is a fake.
    """
    base = tmp_path_factory.mktemp("chain")
    for kind in ("modules", "runners", "states"):
        shutil.copytree(theirs / f"_{kind}", base / "ext" / kind)
    nodes = {
        name: {"version": "2.0", "roles": ["etcd"] if name.startswith("e-") else ["node"]}
        for name in VERDICTS
    }
    del nodes["w-unlabelled"]
    (base / "pillar").mkdir()
    (base / "empty").mkdir()
    (base / "pillar" / "top.sls").write_text(json.dumps({THEIRS: {"boot_master": ["nodes"]}}))
    (base / "pillar" / "nodes.sls").write_text(json.dumps({"metalk8s": {"nodes": nodes}}))
    runs = [(name, THEIRS) for name in VERDICTS] + [("w-good", "metalk8s-9")]
    roots = {THEIRS: [str(theirs)], "metalk8s-empty": [str(base / "empty")]}
    return run(
        CHAIN, base, extension.LIBRARY, timeout=400, file_roots=roots, replies=REPLIES, runs=runs
    )


class TestChain:
    @pytest.mark.parametrize("name", VERDICTS)
    def test_report_names_cause_of_failed_deployment(self, chained: Any, name: str) -> None:
        problems = chained[f"{name} {THEIRS}"]["problems"]
        if not VERDICTS[name]:
            assert problems == []
        else:
            [problem] = problems
            assert VERDICTS[name] in problem

    def test_deployment_runs_all_states_with_given_pillar(self, chained: Any) -> None:
        """The epoch in the pillar is harmless.

        The SLS of MetalK8s read the name and pass the whole pillar to the nested orchestration.
        """
        assert [name for name, ok in chained[f"e-good {THEIRS}"]["states"] if ok] == [
            "Sync module on the node", "Cordon the node", "Wait minion available", "Register the node into etcd cluster",
            "Run the highstate", "Uncordon the node", "Kill kube-controller-manager on all master nodes",
        ]  # fmt: skip

    def test_deployment_of_node_without_version_fails(self, chained: Any) -> None:
        assert "w-unlabelled" in chained[f"w-unlabelled {THEIRS}"]["problems"][0]

    def test_deployment_from_missing_saltenv_fails(self, chained: Any) -> None:
        [problem] = chained["w-good metalk8s-9"]["problems"]
        assert (
            "No matching sls found for 'metalk8s.orchestrate.deploy_node' in env 'metalk8s-9'"
            in problem
        )

    def test_unusable_saltenv_is_rejected_before_start(self, chained: Any) -> None:
        blockers = chained["environments"]
        assert list(blockers) == ["w-2", "w-3"]
        assert "the saltenv metalk8s-9, needed to deploy w-2" in blockers["w-2"]
        assert "needed to deploy w-3, has no metalk8s.orchestrate.deploy_node" in blockers["w-3"]
