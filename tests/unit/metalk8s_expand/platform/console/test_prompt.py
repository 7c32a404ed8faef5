"""Prompts, tested on a pseudo-terminal with a simulated operator."""

from __future__ import annotations

import _thread
import io
import os
import pty
import select
import signal
import sys
import threading
import time
from collections.abc import Iterator
from contextlib import ExitStack, suppress

import mock
import pytest

from metalk8s_expand.platform.console.terminal import OperatorTerminal
from tests.timing import GENEROUS_S, does_not_hang

QUESTION = "Really? "


class Operator:
    """The operator's end of a terminal, and the end of the process."""

    def __init__(self, typed: bytes, typed_early: bytes = b"") -> None:
        self.end, self.process = pty.openpty()
        self.typed = typed
        self.seen = b""
        os.write(self.end, typed_early)
        self.thread = threading.Thread(target=self._answer, daemon=True)
        self.thread.start()

    def _answer(self) -> None:
        # The read fails when the process's end is closed.
        with suppress(OSError):
            while QUESTION.encode() not in self.seen:
                self.seen += os.read(self.end, 1000)
            os.write(self.end, self.typed)

    def rest(self) -> str:
        os.set_blocking(self.end, False)
        with suppress(OSError):
            self.seen += os.read(self.end, 1000)
        return self.seen.decode().replace("\r\n", "\n")


@pytest.fixture
def terminal(patches: ExitStack) -> Iterator[type[Operator]]:
    """Return a function that makes a terminal the standard streams of this process."""
    opened: list[Operator] = []

    def made(typed: bytes, typed_early: bytes = b"") -> Operator:
        operator = Operator(typed, typed_early)
        opened.append(operator)
        patches.enter_context(
            mock.patch.object(sys, "stdin", os.fdopen(operator.process, closefd=False))
        )
        patches.enter_context(
            mock.patch.object(sys, "stderr", os.fdopen(operator.process, "w", closefd=False))
        )
        return operator

    yield made  # type: ignore[misc]
    for operator in opened:
        os.close(operator.process)
        operator.thread.join(GENEROUS_S)
        os.close(operator.end)


@pytest.mark.parametrize(
    ("typed", "answer"), [(b"yes\n", "yes"), (b" no \n", "no"), (b"\n", ""), (b"\x04", "")]
)
def test_answer_is_the_typed_line(terminal: type[Operator], typed: bytes, answer: str) -> None:
    operator = terminal(typed)
    assert OperatorTerminal().find_prompt_blocker() == ""
    assert OperatorTerminal().ask("the plan", QUESTION) == answer
    assert operator.rest().startswith(f"the plan\n\n{QUESTION}")


def test_line_typed_before_the_question_is_discarded(terminal: type[Operator]) -> None:
    operator = terminal(b"no\n", typed_early=b"yes\n")
    # The line discipline has the early line only after a moment.
    assert select.select([operator.process], [], [], GENEROUS_S)[0]
    assert OperatorTerminal().ask("the plan", QUESTION) == "no"


def test_undecodable_input_gives_an_empty_reply(terminal: type[Operator]) -> None:
    operator = terminal(b"yes\xff\n")
    with mock.patch.object(
        sys, "stdin", os.fdopen(operator.process, encoding="utf-8", closefd=False)
    ):
        assert OperatorTerminal().ask("the plan", QUESTION) == ""


def test_ctrl_c_gives_an_empty_reply_and_restores_the_handler(terminal: type[Operator]) -> None:
    """The handler of salt-run would end the process with exit code 0."""
    terminal(b"yes\n")
    with mock.patch.object(
        sys.stdin, "readline", lambda: signal.raise_signal(signal.SIGINT), create=True
    ):
        before = signal.signal(signal.SIGINT, lambda *_: pytest.fail("the handler of salt-run"))
        try:
            assert OperatorTerminal().ask("the plan", QUESTION) == ""
            assert signal.getsignal(signal.SIGINT) is not signal.default_int_handler
        finally:
            signal.signal(signal.SIGINT, before)


def test_ctrl_c_that_does_not_interrupt_the_read_ends_the_prompt(terminal) -> None:
    """That happens if the signal arrives just before the system call."""
    operator = terminal(b"")
    has_returned = threading.Event()

    def interrupt():
        operator.thread.join(GENEROUS_S)
        time.sleep(0.1)
        _thread.interrupt_main()
        if not has_returned.wait(GENEROUS_S):
            os.write(operator.end, b"\n")

    threading.Thread(target=interrupt).start()
    with does_not_hang():
        assert OperatorTerminal().ask("the plan", QUESTION) == ""
    has_returned.set()


@pytest.mark.parametrize(
    ("stream", "title"), [("stdin", "standard input"), ("stderr", "standard error")]
)
def test_stream_that_is_not_a_terminal_is_named(
    terminal: type[Operator], patches: ExitStack, stream: str, title: str
) -> None:
    terminal(b"")
    closed = io.StringIO()
    closed.close()
    for other in (io.StringIO(), closed, None):
        patches.enter_context(mock.patch.object(sys, stream, other))
        assert OperatorTerminal().find_prompt_blocker() == f"{title} is not a terminal"
