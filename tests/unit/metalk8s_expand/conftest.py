"""Fixtures for all tests of the library."""

from __future__ import annotations

import copy
import socket
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

import mock
import pytest

from metalk8s_expand.platform.ssh import client as ssh_command
from metalk8s_expand.platform.ssh.diagnosis import build_error
from metalk8s_expand.platform.ssh.failures import SSHFailure
from tests.fakes.clock import FakeClock


@pytest.fixture
def silent_port() -> Iterator[int]:
    """Yield a port that accepts connections and sends nothing."""
    with socket.socket() as listener:
        listener.bind(("127.0.0.1", 0))
        listener.listen(16)
        yield listener.getsockname()[1]


@pytest.fixture
def clock() -> FakeClock:
    return FakeClock()


@pytest.fixture
def child_processes(monkeypatch: pytest.MonkeyPatch) -> None:
    """Replace a runner's processes: hosts refuse SSH."""

    def refuse(target, *arguments):
        raise build_error(target, SSHFailure("connection-refused", "connection refused"))

    monkeypatch.setattr(ssh_command, "run", refuse)


PILLARS: dict[tuple[str, ...], Any] = {}


@pytest.fixture
def rendered_pillars() -> Iterator[None]:
    """Let Salt render equal pillar files once for all tests: its loaders take most of the time."""
    import salt.pillar

    real = salt.pillar.Pillar

    class RenderedPillar:
        """The pillar of one minion, from the files of the saltenv base and no external pillar."""

        def __init__(self, opts: Mapping[str, Any], *minion: Any) -> None:
            assert not opts["ext_pillar"]
            self.arguments = (opts, *minion)
            self.roots = map(Path, opts["pillar_roots"]["base"])

        def compile_pillar(self) -> Any:
            files = [path for root in self.roots for path in sorted(root.rglob("*.sls"))]
            texts = [text for path in files for text in (path.name, path.read_text())]
            key = (repr(self.arguments[1:]), *texts)
            if key not in PILLARS:
                PILLARS[key] = real(*self.arguments).compile_pillar()
            return copy.deepcopy(PILLARS[key])

    with mock.patch.object(salt.pillar, "Pillar", RenderedPillar):
        yield
