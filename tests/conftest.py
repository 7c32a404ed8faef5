"""Shared test setup. Makes the library importable, from the source tree or the installed wheel."""

from __future__ import annotations

import gc
import os
import signal
import sys
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import hypothesis
import pytest
from saltfactories.plugins.event_listener import EventListener

from tests import extension
from tests.fakes import salt_loaders
from tests.guard.signals import forbid_foreign_signals

sys.path.insert(0, str(extension.LIBRARY))
# There is no deadline, because other tests run in parallel. The examples are the
# same on every run, so a change fails only for its own bugs; ``make properties`` draws new ones.
USUAL = hypothesis.settings(
    deadline=None,
    derandomize=True,
    max_examples=200,
    suppress_health_check=list(hypothesis.HealthCheck),
)
hypothesis.settings.register_profile("usual", USUAL)
hypothesis.settings.register_profile("quick", USUAL, max_examples=16)
hypothesis.settings.register_profile("endless", USUAL, derandomize=False, max_examples=10**9)
hypothesis.settings.load_profile("usual")


def pytest_configure(config: pytest.Config) -> None:
    # The environments of the other Salt versions do not have pytest-cov, which declares it.
    config.addinivalue_line("markers", "no_cover: runs without measuring coverage")
    _reset_inherited_signals()
    os.umask(0o022)


def _reset_inherited_signals() -> None:
    """Let signals reach the processes that tests start, however pytest itself was started.

    A script starts background commands with SIGINT and SIGQUIT ignored, and nohup ignores SIGHUP.
    A program inherits an ignored or blocked signal, but not a handler.
    """
    signal.pthread_sigmask(signal.SIG_SETMASK, ())
    signal.signal(signal.SIGINT, signal.default_int_handler)
    for number in (signal.SIGHUP, signal.SIGQUIT, signal.SIGTERM, signal.SIGTSTP):
        if signal.getsignal(number) is signal.SIG_IGN:
            signal.signal(number, lambda *_: None)


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Iterator[None]:
    """Keep the garbage collector from rescanning thousands of tests and Salt's modules."""
    gc.disable()
    try:
        return (yield)
    finally:
        gc.freeze()
        gc.set_threshold(50_000)
        gc.enable()


def pytest_report_header() -> str:
    import salt.version

    return f"Salt {salt.version.__version__}, extension {extension.MODE}: {extension.PACKAGE}"


@pytest.hookimpl(wrapper=True)
def pytest_sessionstart(session: pytest.Session) -> Iterator[None]:
    """Bind the log server of pytest-salt-factories to loopback only."""
    session.config.pluginmanager.get_plugin("saltfactories-log-server").log_host = "127.0.0.1"
    yield


@pytest.fixture(scope="session")
def event_listener() -> Iterator[EventListener]:
    """Receive the events of running masters, on loopback only."""
    listener = EventListener()
    listener.host = "127.0.0.1"
    with listener:
        yield listener


@pytest.fixture(scope="session")
def salt_factories_config() -> dict[str, Any]:
    """Let pytest-salt-factories run the programs that pip has installed, as an operator does."""
    return {
        "scripts_dir": Path(sys.executable).parent,
        # By default, every command would compile the library again.
        "environ": {**os.environ, "PYTHONDONTWRITEBYTECODE": ""},
    }


@pytest.fixture
def root() -> Path:
    return extension.ROOT


@pytest.fixture
def patches() -> Iterator[ExitStack]:
    """Return an ExitStack for the patches of helper functions, which are undone after the test."""
    with ExitStack() as stack:
        yield stack


@pytest.fixture
def simulation(patches: ExitStack) -> None:
    """Connect the library to the test's ``tests.simulation.cluster.Cluster``."""
    from tests.simulation import library

    patches.enter_context(library.connect(uses_threads=True))


@pytest.fixture(autouse=True, scope="session")
def _no_foreign_signals() -> Iterator[None]:
    with forbid_foreign_signals():
        yield


@pytest.fixture(autouse=True, scope="session")
def _fast_loaders() -> Iterator[None]:
    with salt_loaders.cache_module_searches():
        yield


@pytest.fixture(autouse=True, scope="session")
def _one_extension() -> Iterator[None]:
    """Check that the extension is only imported from the path shown in the report header."""
    import metalk8s_expand.platform.errors

    assert (
        Path(metalk8s_expand.platform.errors.__file__)
        .resolve()
        .is_relative_to(extension.PACKAGE.resolve())
    )
    yield
    assert extension.strangers() == []


@pytest.fixture(autouse=True, scope="session")
def _no_early_log() -> None:
    """Drop Salt's buffered early logs. It prints them at exit, after pytest closed its streams."""
    import salt._logging

    salt._logging.shutdown_temp_handler()
