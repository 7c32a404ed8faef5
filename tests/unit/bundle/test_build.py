"""Test the archive: its content, and that it is reproducible."""

from __future__ import annotations

import ast
import hashlib
import io
import re
import tarfile
from pathlib import Path

import mock
import pytest

from bundle import api_runner, build
from metalk8s_expand.platform.errors import ExpandError
from metalk8s_expand.platform.messages import load_hint

ROOT = Path(__file__).resolve().parents[3]


@pytest.fixture(scope="module")
def archive() -> bytes:
    return build.pack_archive(ROOT, build.collect_files(ROOT))


def read_members(archive: bytes) -> dict[str, bytes]:
    with tarfile.open(fileobj=io.BytesIO(archive)) as tar:
        content = {}
        for member in tar:
            file = tar.extractfile(member)
            assert file is not None
            content[member.name.partition("/")[2]] = file.read()
        return content


@pytest.mark.heavy
def test_archive_is_reproducible(archive: bytes) -> None:
    assert build.pack_archive(ROOT, build.collect_files(ROOT)) == archive


def test_archive_fixes_times_owners_and_modes(archive: bytes) -> None:
    with tarfile.open(fileobj=io.BytesIO(archive)) as tar:
        attributes = {
            (m.mtime, m.uid, m.gid, m.uname, m.mode) for m in tar if m.name[-8:] != "/install"
        }
        assert attributes == {(0, 0, 0, "root", 0o644)}
        top = f"metalk8s-expand-{build.read_version(ROOT)}"
        assert tar.getmember(f"{top}/install").mode == 0o755


def test_archive_lists_digest_of_every_file(archive: bytes) -> None:
    content = read_members(archive)
    sums = content.pop("SHA256SUMS").decode()
    listed = {
        name: digest for digest, _, name in (line.partition("  ") for line in sums.splitlines())
    }
    assert listed == {name: hashlib.sha256(data).hexdigest() for name, data in content.items()}


def test_archive_does_not_shadow_files_of_metalk8s(archive: bytes) -> None:
    names = [name for name in read_members(archive) if name.startswith("salt/")]
    assert {name.split("/")[1] for name in names} == {
        *build.PLUGIN_DIRECTORIES,
        "metalk8s",
        "metalk8s_expand",
    }
    assert all("metalk8s_expand" in name for name in names)


def test_archive_has_the_files_that_docs_and_messages_mention(archive: bytes) -> None:
    content = read_members(archive)
    assert b"request" in content["salt/metalk8s/reactor/metalk8s_expand_add.sls"]
    assert content["expand-rbac.yaml.j2"].startswith(b"#")
    texts = [data.decode() for name, data in content.items() if name.endswith((".py", "install"))]
    mentioned = {page for text in texts for page in re.findall(r"docs/[a-z0-9-]+\.md", text)}
    assert "docs/etcd.md" in mentioned
    assert sorted(mentioned - content.keys()) == []


def test_salt_api_has_a_placeholder_for_every_runner_function(archive: bytes) -> None:
    runner = ast.parse(read_members(archive)["salt/_runners/metalk8s_expand.py"])
    functions = [node.name for node in runner.body if isinstance(node, ast.FunctionDef)]
    assert sorted(api_runner.FUNCTIONS) == sorted(name for name in functions if name[0] != "_")


def test_placeholder_fails_like_the_library() -> None:
    context: dict[str, int] = {}
    with mock.patch.object(api_runner, "__context__", context, create=True):
        result = vars(api_runner)["plan"]("w-1", preflight=True)
    assert result["retcode"] == context["retcode"] == ExpandError.retcode
    error = result["error"]
    hint = load_hint(error["hint"], error["commands"])
    assert hint.commands
    assert error == ExpandError(error["message"], code=error["code"], hint=hint).as_dict()


@pytest.mark.heavy
def test_command_writes_archive_and_checksum(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], archive: bytes
) -> None:
    assert build.main([str(tmp_path / "dist")]) == 0
    [path] = (tmp_path / "dist").glob("*.tar.gz")
    assert path.read_bytes() == archive
    line = f"{hashlib.sha256(archive).hexdigest()}  {path.name}\n"
    assert path.with_name(f"{path.name}.sha256").read_text() == line
    assert capsys.readouterr().out == f"{path}\n{line}"
