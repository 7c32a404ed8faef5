"""Compile the documented pillar with Salt.

The declaration reaches the runner of the master and no minion.
"""

from __future__ import annotations

import json
import platform
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from datetime import datetime, timedelta, timezone
from pathlib import Path
from typing import Any, ClassVar

import mock
import pytest
import salt.pillar
from salt.utils import x509
from saltfactories.manager import FactoriesManager

from metalk8s_expand.cluster.config import settings
from metalk8s_expand.cluster.nodes import roles
from metalk8s_expand.deployments.standalone.host import secret_files
from metalk8s_expand.platform.errors import SettingsError
from metalk8s_expand.platform.kubernetes.client import Kube
from metalk8s_expand.platform.salt.pillar import (
    PILLAR_KEY,
    read_declared_pillar,
    read_master_pillar,
)
from tests import masters
from tests.fakes.kube import FakeKube

ROOT = Path(__file__).resolve().parents[2]


@pytest.fixture
def opts(salt_factories: FactoriesManager, tmp_path: Path) -> Any:
    """Return the options of a master with the documented example and top file as its pillar."""
    (tmp_path / "top.sls").write_text("base:\n  'bootstrap_master':\n    - metalk8s_expand\n")
    (tmp_path / "metalk8s_expand.sls").symlink_to(ROOT / "pillar" / "metalk8s_expand.sls")
    roots = {"base": [str(tmp_path)]}
    master = masters.master(salt_factories, tmp_path / "master", pillar_roots=roots)
    return {**masters.opts(master), "id": "bootstrap"}


def test_declaration_is_read_by_runner(opts: Any) -> None:
    assert list(settings.parse(read_declared_pillar(opts)).nodes) == [
        "cp-1",
        "cp-2",
        "infra-1",
        "worker-1",
    ]


# Declared nodes, the bootstrap node's own minion, minions with names like the master's, and an
# unknown minion.
@pytest.mark.parametrize(
    "minion", ["cp-1", "worker-1", "bootstrap", "bootstrap_master2", "master", "x"]
)
def test_declaration_is_hidden_from_minions(opts: Any, minion: str) -> None:
    pillar = salt.pillar.Pillar(
        {**opts, "pillar": {}}, {"id": minion}, minion, "base"
    ).compile_pillar()
    assert pillar == {}


def test_duplicate_node_name_is_rejected(opts: Any, tmp_path: Path) -> None:
    node = "    w-1: {profile: worker, address: 192.0.2.%d, version: '1'}\n"
    (tmp_path / "metalk8s_expand.sls").unlink()
    (tmp_path / "metalk8s_expand.sls").write_text(
        "metalk8s_expand:\n  nodes:\n" + node % 1 + node % 2
    )
    with pytest.raises(SettingsError, match=r"conflicting ID 'w-1'.*line 4") as error:
        read_declared_pillar(opts)
    assert error.value.retcode == 2


def test_unrendered_file_is_reported_without_its_text(opts: Any, tmp_path: Path) -> None:
    (tmp_path / "metalk8s_expand.sls").unlink()
    (tmp_path / "metalk8s_expand.sls").write_text("password: hunter2\nother: {{ nope.nope }}\n")
    with pytest.raises(SettingsError, match="'nope' is undefined") as error:
        read_declared_pillar(opts)
    assert "hunter2" not in str(error.value)


def observed(name: str, address: str, *node_roles: str, uid: str = "") -> dict[str, Any]:
    """Return a Node as its kubelet reports it."""
    return {
        "metadata": {
            "name": name,
            "uid": uid or name,
            "labels": dict.fromkeys(roles.format_label_keys(node_roles), ""),
        },
        "status": {"addresses": [{"type": "InternalIP", "address": address}]},
    }


class TestPillarsOfMinions:
    """Test the external pillar without MetalK8s, using real files and Salt's own merging."""

    CLUSTER: ClassVar[dict[str, Any]] = {
        "bootstrap": {
            "name": "boot", "address": "192.0.2.1", "roles": ["bootstrap", "master", "etcd"],
        },
        "networks": {"pod": "10.233.0.0/16", "service": "10.96.0.0/12"},
    }  # fmt: skip
    DECLARED: ClassVar[dict[str, Any]] = {
        "defaults": {"version": "1", "profile": "worker"},
        "nodes": {
            "cp-1": {"profile": "control-plane", "address": "192.0.2.2"},
            "w-1": {"address": "192.0.2.3"},
            "12": {"address": "192.0.2.4"},
        },
    }

    @pytest.fixture
    def ask(self, opts: Any, tmp_path: Path, patches: ExitStack) -> Iterator[Callable[..., Any]]:
        """Return a function that compiles a minion's pillar, given the Nodes in the API."""
        kubeconfig = tmp_path / "kubeconfig"
        kubeconfig.touch()
        plugin = {"master_id": "bootstrap_master", "kubeconfig": str(kubeconfig)}
        opts["ext_pillar"] = [{"metalk8s_expand": plugin}]
        with mock.patch.object(
            secret_files, "read_existing", lambda directory, files: dict.fromkeys(files, "SECRET")
        ):
            (tmp_path / "top.sls").write_text(
                "base: {bootstrap_master: [cluster, metalk8s_expand]}"
            )
            (tmp_path / "metalk8s_expand.sls").unlink()

            def asked(
                minion: str,
                *nodes: Any,
                override: Any = None,
                declared: Any = self.DECLARED,
                cluster: Any = self.CLUSTER,
            ) -> Any:
                text = declared if isinstance(declared, str) else json.dumps({PILLAR_KEY: declared})
                (tmp_path / "metalk8s_expand.sls").write_text(text)
                (tmp_path / "cluster.sls").write_text(
                    json.dumps({"metalk8s": {"cluster": cluster}})
                )
                kube = FakeKube(*nodes)
                patches.enter_context(mock.patch.object(Kube, "from_kubeconfig", return_value=kube))
                compiler = salt.pillar.Pillar(
                    {**opts, "pillar": {}}, {"id": minion}, minion, "base", pillar_override=override
                )
                return compiler.compile_pillar()

            yield asked

    def policies(self, found: Any) -> set[str]:
        return {name.partition("/")[0] for name in found["x509_signing_policies"]}

    def test_minion_cannot_describe_the_cluster(self, ask: Callable[..., Any]) -> None:
        bootstrap = {**self.CLUSTER["bootstrap"], "name": "w-1"}
        for name in ("w-1", "12", 12):
            claim = {**self.CLUSTER, "bootstrap": {**bootstrap, "name": name}}
            pillar = ask(str(name), override={"metalk8s": {"cluster": claim}})
            assert pillar["metalk8s"]["node"]["roles"] == ["node"]
            assert "secrets" not in pillar["metalk8s"]
            assert "x509_signing_policies" not in pillar
        master = ask("cp-1", observed("cp-1", "192.0.2.2"))
        assert set(master["metalk8s"]["secrets"]) == {"sa_key", "encryption"}

    def test_certificates_survive_a_clock_that_is_set_back(self, ask: Callable[..., Any]) -> None:
        policies = ask("boot")["x509_signing_policies"].values()
        [not_before] = {policy["not_before"] for policy in policies}
        parsed = datetime.strptime(not_before, x509.TIME_FMT).replace(tzinfo=timezone.utc)
        assert 1 <= (datetime.now(timezone.utc) - parsed) / timedelta(days=1) < 2.1

    def test_numeric_name_is_not_confused_with_another_node(self, ask: Callable[..., Any]) -> None:
        """YAML has read the bootstrap node's name 0012 as the number 12."""
        cluster = {**self.CLUSTER, "bootstrap": {**self.CLUSTER["bootstrap"], "name": 12}}
        pillar = ask("12", cluster=cluster)
        assert pillar["metalk8s"]["node"]["roles"] == ["node"]
        assert "secrets" not in pillar["metalk8s"]

    @pytest.mark.parametrize(
        "change",
        [
            {"future": {"adress": "192.0.2.9"}},
            {"future": None},
            {"future": {"address": "192.0.2.3"}},
            {"Future_1": {"address": "192.0.2.9"}},
        ],
        ids=["typo", "no address", "address of w-1", "no name"],
    )
    def test_mistake_in_one_entry_does_not_break_other_pillars(
        self, ask: Callable[..., Any], change: Any
    ) -> None:
        declared = {**self.DECLARED, "nodes": {**self.DECLARED["nodes"], **change}}
        worker = observed("w-1", "192.0.2.3", "node")
        pillar = ask("cp-1", worker, declared=declared)
        assert "_errors" not in pillar
        assert pillar["metalk8s"]["node"]["address"] == "192.0.2.2"
        assert self.policies(ask("boot", worker, declared=declared)) == {
            "boot",
            "cp-1",
            "w-1",
            "12",
        }

    @pytest.mark.parametrize("text", ["metalk8s_expand: {", "metalk8s_expand:\n  nodes:\n", ""])
    def test_registered_nodes_keep_their_pillar_if_declaration_is_unreadable(
        self, ask: Callable[..., Any], text: str
    ) -> None:
        nodes = [observed("cp-1", "192.0.2.2", "master", "etcd"), observed("w-1", "192.0.2.3")]
        pillar = ask("cp-1", *nodes, declared=text)
        assert "_errors" not in pillar
        assert pillar["metalk8s"]["node"]["roles"] == ["master", "etcd"]
        assert self.policies(ask("boot", *nodes, declared=text)) == {"boot", "cp-1", "w-1"}

    def test_node_that_claims_a_used_address_gets_no_signing_policy(
        self, ask: Callable[..., Any]
    ) -> None:
        victim = observed("w-8", "192.0.2.8", "node", uid="8")
        thief = observed("w-9", "192.0.2.9", "node", uid="9")
        declared = {**self.DECLARED, "nodes": None}
        assert self.policies(ask("boot", victim, thief, declared=declared)) == {
            "boot",
            "w-8",
            "w-9",
        }
        claim = observed("w-9", "192.0.2.8", "node", uid="9")
        for _ in range(2):
            pillar = ask("boot", claim, victim, declared=declared)
            assert self.policies(pillar) == {"boot", "w-8"}
        # The address of a node that is gone is free.
        assert self.policies(ask("boot", claim, declared=declared)) == {"boot", "w-9"}


class TestFilesAsPeopleSaveThem:
    """An encoding quirk is either harmless, or reported with its file, line and cause."""

    TEXT = "metalk8s_expand:\n  nodes:\n    w-1:\n      profile: worker\n      address: 192.0.2.1\n"

    def read(self, opts: Any, tmp_path: Path, data: bytes) -> Any:
        (tmp_path / "metalk8s_expand.sls").unlink()
        (tmp_path / "metalk8s_expand.sls").write_bytes(data)
        return read_declared_pillar(opts)

    @pytest.mark.parametrize(
        "data",
        [
            TEXT.encode("utf-8-sig"),
            TEXT.replace("\n", "\r\n").encode(),
            TEXT.encode("utf-8-sig").replace(b"\n", b"\r\n") + b"\r\n\r\n",
            f"# M\u00e9tal\u00a0k8s\n{TEXT}".encode(),
        ],
        ids=["byte-order mark", "Windows", "both", "no-break space in a comment"],
    )
    def test_harmless_encoding_difference_is_accepted(
        self, opts: Any, tmp_path: Path, data: bytes
    ) -> None:
        declaration = self.read(opts, tmp_path, data)
        assert declaration == {"nodes": {"w-1": {"profile": "worker", "address": "192.0.2.1"}}}

    @pytest.mark.parametrize(
        ("data", "cause"),
        [
            (TEXT.encode("utf-16"), "line 1: a character is not UTF-8"),
            (TEXT.encode("utf-16-le"), "line 1: a character is not UTF-8"),
            (f"{TEXT}# caf\u00e9\n".encode("latin-1"), "line 6: a character is not UTF-8"),
            (TEXT.replace("    w-1", "\tw-1").encode(), "line 3: a line is indented with a tab"),
            (TEXT.replace(": 192", ":\u00a0192").encode(), "line 5: a space"),
            (TEXT.replace("  nodes", "\u00a0\u00a0nodes").encode(), "line 2: a space"),
            (TEXT.replace("profile: w", "profile: @w").encode(), "line 4: found character '@'"),
        ],
    )
    def test_error_names_file_line_and_cause(
        self, opts: Any, tmp_path: Path, data: bytes, cause: str
    ) -> None:
        with pytest.raises(SettingsError) as error:
            self.read(opts, tmp_path, data)
        assert f"{tmp_path}/metalk8s_expand.sls" in str(error.value)
        assert cause in str(error.value)

    def test_other_pillar_files_can_use_grains_of_master(self, opts: Any, tmp_path: Path) -> None:
        (tmp_path / "top.sls").write_text(
            "base: {'*': [common], bootstrap_master: [metalk8s_expand]}"
        )
        (tmp_path / "common.sls").write_text(
            "kernel: {{ grains['kernel'] }}\nid: {{ grains.id }}\nnone: {{ grains.get('x', 1) }}\n"
        )
        pillar = read_master_pillar(opts)
        assert (pillar["kernel"], pillar["id"]) == (platform.system(), "bootstrap_master")
        assert pillar["none"] == 1
