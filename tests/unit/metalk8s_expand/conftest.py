"""Fixtures for all tests of the library."""

from __future__ import annotations

import copy
import socket
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

import mock
import pytest

from tests.fakes.clock import FakeClock
from tests.fakes.runner_fixtures import (  # noqa: F401
    child_processes,
    jobs_of,
    make_runner,
    missing_files,
    no_other_runners,
)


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
