"""The shim cannot import the library's errors, so its own must be kept equal to them."""

from pathlib import Path
from typing import Any

from metalk8s_expand.platform.errors import ExpandError
from metalk8s_expand.platform.messages import load_hint
from metalk8s_expand_shim.forward import call_plugin


def test_runner_without_interpreter_fails_like_the_library(tmp_path: Path) -> None:
    dunders: dict[str, Any] = {"__opts__": {}, "__context__": {}}

    result = call_plugin(str(tmp_path), "_runners/metalk8s_expand.py", "plan", (), {}, dunders)

    message, hint = result["error"]["message"], result["error"]["hint"]
    assert "cannot be started" in message
    hint = load_hint(hint, [f"{tmp_path}/install"])
    assert result["error"] == ExpandError(message, code="interpreter-died", hint=hint).as_dict()
    assert result["retcode"] == dunders["__context__"]["retcode"] == ExpandError.retcode
