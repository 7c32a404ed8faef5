"""The state of a host's commands, as Salt sees it."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from tests import extension


class TestSecrets:
    """A secret of a cluster is generated once. The host has no API server in these tests."""

    def kept(self, secret: Path, made: Path) -> dict[str, Any]:
        module = extension.load("states", "metalk8s_expand_host")
        module.__opts__ = {"test": False}
        result: dict[str, Any] = module.secrets_kept("the CAs", {str(secret): str(made)})
        return result

    def test_secret_of_new_cluster_may_be_generated(self, tmp_path: Path) -> None:
        answer = self.kept(tmp_path / "ca.key", tmp_path / "ca.crt")
        assert (answer["result"], answer["changes"]) == (True, {})

    @pytest.mark.parametrize(("content", "word"), [(None, "missing"), ("", "empty")])
    def test_lost_secret_is_an_error_with_a_hint(
        self, tmp_path: Path, content: str | None, word: str
    ) -> None:
        secret, certificate = tmp_path / "ca.key", tmp_path / "ca.crt"
        certificate.write_text("a certificate")
        if content is not None:
            secret.write_text(content)
        answer = self.kept(secret, certificate)
        assert answer["result"] is False
        assert f"{secret} is {word}, but {certificate} exists" in answer["comment"]
        assert "restore each file from its backup" in answer["comment"]
        secret.write_text("a key")
        assert self.kept(secret, certificate)["result"] is True
