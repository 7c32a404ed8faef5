"""Test the keys of a master with Salt's own key store, whose layout depends on Salt's version."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import mock
import pytest
import salt.config
import salt.key
from cryptography.hazmat.primitives.asymmetric import rsa
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

from metalk8s_expand.platform.salt.keys import ACCEPTED, HELD, Keys

PEM = "-----BEGIN PUBLIC KEY-----\nMIIBIjANBgkq\nhkiG9w0BAQEF\n-----END PUBLIC KEY-----\n"
# Salt only accepts a pending key that it can parse.
RSA_KEY = (
    rsa.generate_private_key(65537, 2048)
    .public_key()
    .public_bytes(Encoding.PEM, PublicFormat.SubjectPublicKeyInfo)
    .decode()
)


@pytest.fixture
def opts(tmp_path: Path) -> dict[str, Any]:
    found: dict[str, Any] = salt.config.master_config(None)
    found.update(
        {
            "pki_dir": str(tmp_path / "pki"),
            "cachedir": str(tmp_path / "cache"),
            "sock_dir": str(tmp_path / "sock"),
            "extension_modules": str(tmp_path / "ext"),
        }
    )
    (tmp_path / "cache").mkdir()
    for name in ("minions", "minions_pre", "minions_rejected", "minions_denied"):
        (tmp_path / "pki" / name).mkdir(parents=True)
    return found


def test_added_key_is_accepted(opts: dict[str, Any]) -> None:
    keys = Keys(opts)
    assert keys.public_key("w-1") is None
    keys.add("w-1", PEM)
    directory, text = keys.public_key("w-1") or ("", "")
    assert directory == ACCEPTED
    assert "".join(text.split()) == "".join(PEM.split())
    assert keys.accepted() == ["w-1"]


def test_added_key_is_where_salt_looks(opts: dict[str, Any]) -> None:
    Keys(opts).add("w-1", PEM)
    listed = salt.key.get_key({**opts, "output": "quiet"}).list_keys()
    assert list(listed[ACCEPTED]) == ["w-1"]
    assert [name for name in listed if listed[name] and name != ACCEPTED] == []
    assert (Path(opts["pki_dir"]) / ACCEPTED / "w-1").is_file()


def test_adding_key_keeps_existing_keys(opts: dict[str, Any]) -> None:
    keys = Keys(opts)
    keys.add("w-1", PEM)
    keys.add("w-10", PEM.replace("MIIB", "MIIC"))
    assert sorted(keys.accepted()) == ["w-1", "w-10"]
    assert "MIIB" in (keys.public_key("w-1") or ("", ""))[1]
    assert "MIIC" in (keys.public_key("w-10") or ("", ""))[1]


@pytest.mark.heavy
def test_added_key_can_be_deleted(opts: dict[str, Any]) -> None:
    keys = Keys(opts)
    keys.add("w-1", PEM)
    assert keys.delete("w-1")
    assert keys.public_key("w-1") is None
    assert not keys.delete("w-1")


def list_salts_keys(opts):
    listed = salt.key.get_key({**opts, "output": "quiet"}).list_keys()
    return {directory: list(names) for directory, names in listed.items() if names}


@pytest.fixture
def held(opts):
    keys = Keys(opts)
    keys.add("w-1", RSA_KEY)
    keys.hold(["w-1"])
    return keys


@pytest.mark.heavy
def test_held_key_is_unknown_to_salt_until_it_is_accepted(opts, held):
    assert not list_salts_keys(opts)
    assert (held.is_accepted("w-1"), held.is_verified("w-1")) == (False, True)
    assert held.public_keys(["w-1"])["w-1"].split() == RSA_KEY.split()

    assert held.accept("w-1")

    assert list_salts_keys(opts) == {ACCEPTED: ["w-1"]}
    held.delete("w-1")
    assert held.public_key("w-1") is None


@pytest.mark.heavy
@pytest.mark.parametrize("sent", [RSA_KEY, PEM], ids=["own", "impostor's"])
def test_held_key_wins_over_a_pending_one(opts, held, sent):
    (Path(opts["pki_dir"]) / "minions_pre/w-1").write_text(sent)
    assert held.public_key("w-1")[0] == HELD

    assert held.accept("w-1")

    assert held.public_key("w-1")[1].split() == RSA_KEY.split()
    assert sent != RSA_KEY or not held.read_unaccepted("w-1")


@pytest.mark.heavy
def test_deleting_requests_keeps_the_held_key_and_the_session_key(opts, held):
    rotation = Path(opts["cachedir"]) / ".dfn"
    rotation.unlink()
    (Path(opts["pki_dir"]) / "minions_pre/w-1").write_text(RSA_KEY)

    held.delete_requests(["w-1"])

    assert (list_salts_keys(opts), held.is_verified("w-1"), rotation.exists()) == ({}, True, False)


@pytest.mark.heavy
def test_rejection_wins_over_a_held_key(opts, held):
    (Path(opts["pki_dir"]) / "minions_rejected/w-1").write_text(RSA_KEY)

    assert (held.is_verified("w-1"), held.accept("w-1")) == (False, False)


@pytest.mark.heavy
def test_key_that_salt_does_not_delete_is_an_error(opts, held):
    held.accept("w-1")
    with mock.patch("os.remove", side_effect=PermissionError), pytest.raises(OSError, match="pki"):
        held.hold(["w-1"])


@pytest.mark.heavy
def test_held_key_can_be_deleted(held):
    assert held.delete("w-1")
    assert held.public_key("w-1") is None


def test_keys_are_read_without_salts_list(opts: dict[str, Any]) -> None:
    """Salt 3008 reads every key for its list, which takes more than a second for thousands."""
    Keys(opts).add("w-1", PEM)
    places = {"minions_pre": ["w-1", "w-2"], "minions_denied": ["w-3"]}
    for directory, names in places.items():
        for name in names:
            (Path(opts["pki_dir"]) / directory / name).write_text(directory)

    def listed(options: dict[str, Any]) -> Any:
        raise AssertionError("Salt lists all keys")

    with mock.patch.object(salt.key, "get_key", listed):
        keys = Keys(opts)
        assert keys.accepted() == ["w-1"]
        assert [keys.public_key(name) for name in ("w-1", "w-2", "w-3", "w-4", "../minions/w-1", "")] == [
            (ACCEPTED, PEM), ("minions_pre",) * 2, ("minions_denied",) * 2, None, None, None,
        ]  # fmt: skip
        assert keys.public_keys(["w-1", "w-3", "w-4"]) == {"w-1": PEM, "w-3": "minions_denied"}
        (Path(opts["pki_dir"]) / "minions_pre" / "w-2").rename(
            Path(opts["pki_dir"]) / ACCEPTED / "w-2"
        )
        assert keys.accepted() == ["w-1", "w-2"]
