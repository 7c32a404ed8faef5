"""Which log messages are hidden from the terminal of ``salt-run``."""

from __future__ import annotations

import io
import logging
import socket
import sys
from contextlib import contextmanager

import mock
import pytest
import urllib3

from metalk8s_expand.platform.console.salt_output import RESOURCE_WARNINGS, hide_resource_warnings
from metalk8s_expand.platform.salt.in_process.terminal import (
    hide_logs_from_terminal,
    hide_routine_logs,
)

SALT_RUN = {"__cli": "salt-run"}
log = logging.getLogger("metalk8s_expand.test")


@pytest.mark.parametrize("opts", [SALT_RUN, {}])
def test_result_is_printed_on_terminal_once(
    caplog: pytest.LogCaptureFixture, opts: dict[str, str]
) -> None:
    terminal = io.StringIO()
    with mock.patch.object(sys, "stderr", terminal):
        handler = logging.StreamHandler(terminal)
        # Other threads and the garbage collector may log at any time.
        handler.addFilter(logging.Filter(log.name))
        logging.getLogger().addHandler(handler)
        try:
            with hide_logs_from_terminal(opts):
                log.error("no quorum")
            log.error("another line")
        finally:
            logging.getLogger().removeHandler(handler)
        printed = terminal.getvalue().splitlines()
        assert printed == ([] if opts else ["no quorum"]) + ["another line"]
        logged = [record.message for record in caplog.records if record.name == log.name]
        assert logged == ["no quorum", "another line"]


@contextmanager
def terminal_without_routine_logs(level):
    """Yield the text of a terminal that shows log messages of this level."""
    terminal = io.StringIO()
    handler = logging.StreamHandler(terminal)
    handler.setLevel(level)
    logging.getLogger().addHandler(handler)
    try:
        with mock.patch.object(sys, "stderr", terminal):
            hide_routine_logs()
        yield terminal
    finally:
        logging.getLogger().removeHandler(handler)


@pytest.mark.parametrize(("level", "hidden"), [(logging.INFO, True), (logging.DEBUG, False)])
def test_routine_messages_of_salt_need_the_debug_level(
    caplog: pytest.LogCaptureFixture, level: int, hidden: bool
) -> None:
    caplog.set_level(logging.INFO)
    with terminal_without_routine_logs(level) as terminal:
        logging.getLogger("salt.client.mixins").info("Runner completed: %s", 42)
        logging.getLogger("salt.client").error(TimeoutError("Message timed out"))
        logging.getLogger("salt.crypt").info("another line")
    assert ("Runner completed" not in terminal.getvalue()) is hidden
    assert ("timed out" not in terminal.getvalue()) is hidden
    assert "another line" in terminal.getvalue()
    assert "Runner completed: 42" in caplog.messages, "the log file keeps it"


def test_retries_of_a_request_are_hidden(caplog):
    with terminal_without_routine_logs(logging.INFO) as terminal, socket.socket() as closed:
        # The port is bound but does not listen, so the connection is refused.
        closed.bind(("127.0.0.1", 0))
        with pytest.raises(urllib3.exceptions.MaxRetryError):
            urllib3.HTTPConnectionPool(*closed.getsockname(), retries=1).request("GET", "/")
    assert "Retrying" not in terminal.getvalue()
    assert "Retrying" in caplog.text, "the log file keeps it"


def test_only_resource_warnings_of_salt_run_are_hidden(
    caplog: pytest.LogCaptureFixture,
) -> None:
    filters = {name: list(logging.getLogger(name).filters) for name in RESOURCE_WARNINGS}
    try:
        hide_resource_warnings()
        hide_resource_warnings()
        logging.getLogger("salt.runner").warning("unclosed Runner <salt.runner.Runner object>")
        logging.getLogger("salt.minion").warning("unclosed MasterMinion <object>")
        logging.getLogger("salt.runner").warning("unclosed RunnerClient <object>")
        logging.getLogger("salt.minion").warning("the master is gone")
    finally:
        for name, before in filters.items():
            logging.getLogger(name).filters[:] = before
    logged = [record.message for record in caplog.records if record.pathname == __file__]
    assert logged == ["unclosed RunnerClient <object>", "the master is gone"]
