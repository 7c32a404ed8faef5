"""What operators and their scripts type: null arguments, pasted secrets, many typos, any case."""

from __future__ import annotations

import base64
import json
import logging
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import salt.loader
import salt.utils.args
import yaml
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import ed25519, rsa
from saltfactories.daemons.master import SaltMaster
from saltfactories.manager import FactoriesManager

from metalk8s_expand.cluster.config import settings
from metalk8s_expand.platform.errors import MAX_PROBLEMS
from tests import masters
from tests.functional.forked_run import run_forked

NODE = {"profile": "worker", "address": "192.0.2.1"}
Call = Callable[..., Any]


@pytest.fixture
def master(salt_factories: FactoriesManager, tmp_path: Path) -> SaltMaster:
    (tmp_path / "top.sls").write_text("base: {lab_master: [metalk8s_expand]}")
    declare(tmp_path, {"w-1": NODE})
    return masters.master(
        salt_factories,
        tmp_path / "master",
        pillar_roots={"base": [str(tmp_path)]},
        metalk8s_expand={"kubeconfig": str(tmp_path / "no-kubeconfig")},
    )


@pytest.fixture
def call(master: SaltMaster) -> Call:
    """Return a function that calls the runner as a Python program does."""
    opts = masters.opts(master)
    runners = salt.loader.runner(opts, utils=salt.loader.utils(opts))
    return lambda name, *args, **kwargs: runners[f"metalk8s_expand.{name}"](*args, **kwargs)


def declare(directory: Path, nodes: dict[str, Any]) -> None:
    declaration = {"metalk8s_expand": {"defaults": {"version": "1"}, "nodes": nodes}}
    (directory / "metalk8s_expand.sls").write_text(yaml.safe_dump(declaration))


def list_paths(result: Any) -> list[str]:
    return [problem["path"] for problem in result["error"]["problems"]]


@pytest.mark.parametrize(
    ("words", "rejected"),
    [
        ("expand plan=null nodes=None profiles=~", {"plan", "nodes", "profiles"}),
        ("expand NULL max_parallel=null", {"nodes", "max_parallel"}),
        ("expand plan= nodes=", {"plan", "nodes"}),
        ("add_node w-9 plan=null profile=null", {"plan", "profile"}),
    ],
)
@pytest.mark.slow
def test_null_on_the_command_line_is_rejected(
    master: SaltMaster, words: str, rejected: set[str]
) -> None:
    function, *arguments = words.split()

    result = run_forked(master, f"metalk8s_expand.{function}", *arguments)

    assert result.returncode == 2
    assert set(list_paths(result.data)) == rejected


def test_salt_run_passes_test_on_to_the_function(master: SaltMaster) -> None:
    result = run_forked(master, "metalk8s_expand.stop", "test=True")

    assert (result.returncode, list_paths(result.data)) == (2, ["test"])


def test_none_of_a_program_is_rejected(call: Call) -> None:
    lost = dict.fromkeys(["plan", "profiles", "dry_run"])

    assert set(list_paths(call("expand", None, **lost))) == {"nodes", *lost}
    assert list_paths(call("replace_node", "w-1", new=None)) == ["new"]
    assert call("expand", accept_loss=None, probe=None) == call("expand")


@pytest.mark.parametrize(
    ("reaction", "retcode"),
    [
        ({}, 4),
        ({"nodes": "w-1", "accept_loss": "ci"}, 4),
        ({"nodes": None}, 2),
        ({"plan": None}, 2),
    ],
)
def test_defaults_that_a_reactor_fills_in_are_not_null(
    master: SaltMaster, reaction: dict[str, Any], retcode: int
) -> None:
    """Without ``args``, the reactor passes every parameter. Valid calls get as far as the API."""
    expand = salt.loader.runner(masters.opts(master))["metalk8s_expand.expand"]

    call = salt.utils.args.format_call(expand, reaction)

    assert expand(*call["args"], **call["kwargs"])["retcode"] == retcode


def generate_keys() -> dict[str, str]:
    """Return private keys in the forms in which people paste them."""
    formats = serialization.PrivateFormat
    plain = serialization.NoEncryption()
    pem = serialization.Encoding.PEM
    openssh = ed25519.Ed25519PrivateKey.generate().private_bytes(pem, formats.OpenSSH, plain)
    traditional = rsa.generate_private_key(65537, 2048).private_bytes(
        pem, formats.TraditionalOpenSSL, plain
    )
    body = "\n".join(openssh.decode().splitlines()[1:-1])
    return {
        "openssh": openssh.decode(),
        "rsa": traditional.decode(),
        "folded": " ".join(openssh.decode().split()),
        "cut off": traditional.decode()[:300],
        "without markers": body,
        "encoded": base64.b64encode(openssh).decode(),
        "putty": f"PuTTY-User-Key-File-3: ssh-ed25519\nPrivate-Lines: 1\n{body[:44]}\n",
    }


KEYS = generate_keys()


def assert_is_left_out(key: str, output: str) -> None:
    lines = [word for word in key.split() if len(word) > 15 and "-" not in word]
    assert lines
    assert [line for line in lines if line[:16] in output or line[-16:] in output] == []


@pytest.mark.parametrize("form", KEYS)
def test_private_key_in_the_declaration_is_not_echoed(
    call: Call, tmp_path: Path, caplog: pytest.LogCaptureFixture, form: str
) -> None:
    key = KEYS[form]
    entries = [
        {"ssh": {"host_key": key}},
        {"ssh": {"key_path": key}},
        {"ssh": {"key_path": [key], "user": key, "port": key}},
        {"ssh": {key: None}},
        {"ssh": key, "labels": {"a": key}},
    ]
    declare(tmp_path, {f"w-{index}": {**NODE, **entry} for index, entry in enumerate(entries)})

    with caplog.at_level(logging.INFO):
        result = call("plan")

    assert "metalk8s_expand:nodes:w-1:ssh:key_path" in list_paths(result)
    assert_is_left_out(key, json.dumps(result) + caplog.text)


@pytest.mark.parametrize("form", KEYS)
def test_private_key_in_an_argument_is_not_echoed(
    call: Call, caplog: pytest.LogCaptureFixture, form: str
) -> None:
    key = KEYS[form]

    with caplog.at_level(logging.INFO):
        results = [
            call("manifest", "w-9", ssh={"key_path": key}, **NODE),
            call("check_ssh", key),
            call("remove_node", key),
            call("expand", plan=key, wait_s=key, dry_run=key),
            call("report", key),
        ]

    assert [result["retcode"] for result in results] == [2] * len(results)
    assert_is_left_out(key, json.dumps(results) + caplog.text)


@pytest.mark.parametrize(
    "ssh",
    [
        {"password": "hunter2"},
        {"password:hunter2": None},
        [{"password": "hunter2"}],
        "password=hunter2",
        {"host": "root:hunter2@192.0.2.1"},
        {"host": "ssh://root:hunter2@192.0.2.1"},
    ],
    ids=str,
)
def test_password_is_not_echoed(
    call: Call, tmp_path: Path, caplog: pytest.LogCaptureFixture, ssh: Any
) -> None:
    declare(tmp_path, {"w-1": {**NODE, "ssh": ssh}})

    with caplog.at_level(logging.INFO):
        result = call("plan")

    assert result["retcode"] == 2
    assert "hunter2" not in json.dumps(result) + caplog.text


@pytest.mark.parametrize(
    "value",
    ["ssh-ed25519 AAAAC3NzaC1lZDI1NTE5" + "Ab1" * 15, "/etc/Salt" + "/directory" * 9 + "/", "0a" * 32],
)  # fmt: skip
def test_long_value_that_is_no_secret_is_shown(call: Call, tmp_path: Path, value: str) -> None:
    declare(tmp_path, {"w-1": {**NODE, "ssh": {"key_path": value}}})

    [problem] = call("plan")["error"]["problems"]

    assert problem["value"] == value


FLEET = {
    f"worker-{number}": {**NODE, "address": f"2001:db8::{number + 1}"} for number in range(1000)
}


@pytest.mark.parametrize("typo", ["wroker-%d", "wroker-%d*"])
def test_error_for_many_mistyped_names_is_small(call: Call, tmp_path: Path, typo: str) -> None:
    declare(tmp_path, FLEET)

    error = call("check_ssh", [typo % number for number in range(300)])["error"]

    assert len(json.dumps(error)) < 64_000
    assert error["problems"][0]["value"] == typo % 0
    assert "worker-0" in error["problems"][0]["remedy"]
    assert str(300 - MAX_PROBLEMS) in error["problems"][-1]


def test_error_for_one_mistake_in_every_node_is_small(call: Call, tmp_path: Path) -> None:
    declare(tmp_path, {name: {**node, "lables": {}} for name, node in FLEET.items()})

    error = call("plan")["error"]

    assert len(json.dumps(error)) < 64_000
    assert len(error["problems"]) == MAX_PROBLEMS + 1


def test_profile_in_capitals_gives_the_same_manifest(call: Call, tmp_path: Path) -> None:
    expected = call("manifest", "w-1")
    declare(tmp_path, {"w-1": {**NODE, "profile": "WORKER"}})

    assert call("manifest", "w-1") == expected
    assert call("check_ssh", profiles="Infra") == call("check_ssh", profiles="infra")


def test_enumerated_values_are_case_insensitive() -> None:
    def parse(spell: Callable[[str], str]) -> settings.Settings:
        taints = [spell("infra"), {"key": "Gpu", "effect": spell("NoExecute")}]
        return settings.parse({
            "host_keys": spell("accept-new"),
            "defaults": {"profile": spell("gpu")},
            "preflight": {"skip": [spell("swap")]},
            "profiles": {"gpu": {"roles": [spell("infra")], "taints": taints}},
            "nodes": {"w-1": {"address": "192.0.2.1"}},
        })  # fmt: skip

    assert parse(str.upper) == parse(str.lower) == parse(str)


@pytest.mark.parametrize("roles", [["node", "NODE"], ["Bootstrap"]])
def test_other_case_does_not_evade_the_rules_for_roles(
    call: Call, tmp_path: Path, roles: list[str]
) -> None:
    declare(tmp_path, {"w-1": {"address": "192.0.2.1", "roles": roles}})

    [path] = list_paths(call("plan"))

    assert path.startswith("metalk8s_expand:nodes:w-1:roles")
