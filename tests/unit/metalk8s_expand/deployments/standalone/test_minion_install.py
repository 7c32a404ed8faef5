"""Test the installation of a minion over real SSH: its order, its errors and what it sends."""

from __future__ import annotations

import base64
import io
import json
import tarfile
from pathlib import Path
from typing import Any

import pytest
import salt.config

from metalk8s_expand.deployments.standalone import minion_install, minion_script
from metalk8s_expand.platform.errors import UnreachableError
from metalk8s_expand.platform.salt.file_server import FileServer

PEM = "-----BEGIN PUBLIC KEY-----\nMIIBIjANBgkq\n-----END PUBLIC KEY-----\n"
OTHER = PEM.replace("MIIB", "MIIC")
SALTENV = "metalk8s-2.0"


@pytest.fixture
def opts(tmp_path: Path) -> dict[str, Any]:
    """Return the options of a master with a tree of modules and the unit of the minion."""
    tree = tmp_path / "tree"
    for path in (
        "_modules/a.py",
        "_modules/__pycache__/a.cpython-311.pyc",
        "_utils/metalk8s_expand/b.py",
        "_runners/not_for_minions.py",
        "_pillar/not_for_minions.py",
        "metalk8s/roles/x.sls",
    ):
        (tree / path).parent.mkdir(parents=True, exist_ok=True)
        (tree / path).write_text(f"content of {path}")
    (tree / "minion.service").write_text("[Unit]\n")
    (tmp_path / "pki").mkdir()
    (tmp_path / "pki" / "master.pub").write_text(OTHER)
    config: dict[str, Any] = salt.config.master_config(None)
    config.update(
        {
            "cachedir": str(tmp_path / "cache"),
            "extension_modules": str(tmp_path / "ext"),
            "file_roots": {SALTENV: [str(tree)]},
            "pki_dir": str(tmp_path / "pki"),
        }
    )
    return config


def unpacked(text: str) -> dict[str, str]:
    content = {}
    with tarfile.open(fileobj=io.BytesIO(base64.b64decode(text)), mode="r:gz") as archive:
        for member in archive:
            source = archive.extractfile(member)
            assert source is not None
            assert (member.mode, member.uid, member.mtime) == (0o644, 0, 0)
            content[member.name] = source.read().decode()
    return content


def test_packed_modules_are_those_that_a_minion_synchronizes(opts: dict[str, Any]) -> None:
    packed = minion_install.pack_modules(FileServer(opts), SALTENV)
    assert unpacked(packed) == {
        "modules/a.py": "content of _modules/a.py",
        "utils/metalk8s_expand/b.py": "content of _utils/metalk8s_expand/b.py",
    }
    assert minion_install.pack_modules(FileServer(opts), SALTENV) == packed


def test_request_has_configuration_unit_and_key_of_the_master(opts: dict[str, Any]) -> None:
    request = minion_install.build_request(
        opts, SALTENV, {"url": "u", "sha256": "s"}, {"id": "w-1"}, "minion.service"
    )
    assert request["archive"] == {"url": "u", "sha256": "s"}
    assert unpacked(request["modules"])
    files = request["files"]
    assert "w-1" in files["/etc/salt/minion"]["content"]
    assert files["/etc/salt/minion"]["mode"] == 0o640
    assert files["/etc/systemd/system/salt-minion.service"]["content"] == "[Unit]\n"
    assert files[minion_script.MASTER_KEY]["content"].strip() == OTHER.strip()
    assert json.loads(json.dumps(request)) == request


def test_unit_that_the_tree_does_not_have_is_an_error(opts: dict[str, Any]) -> None:
    with pytest.raises(UnreachableError, match="file server"):
        minion_install.build_request(opts, SALTENV, {}, {}, "absent.service")


def test_file_server_lists_files_below_a_directory(opts: dict[str, Any]) -> None:
    files = FileServer(opts)
    assert list(files.files("_modules", SALTENV)) == ["_modules/a.py"]
    assert files.files("_grains", SALTENV) == {}
    assert files.files("_modules", "metalk8s-9") == {}
