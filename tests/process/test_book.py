"""Test the helpers that run the manual's commands in the lab, using local shells instead."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack

import mock
import pytest

from tests.documented import Block, Mark
from tests.lab import book
from tests.lab.book import Done, Reader, Shell


@pytest.fixture
def shell() -> Iterator[Shell]:
    local_shell = Shell([])
    yield local_shell
    local_shell.close()


@pytest.fixture
def reader() -> Iterator[Reader]:
    with mock.patch.object(book, "Shell", lambda argv: Shell([])), ExitStack() as shells:
        yield Reader(shells)


def test_reader_applies_the_digest_that_a_plan_has_printed(reader: Reader) -> None:
    reader.follow(block("echo expand plan=5992b8d209ac"))
    reader.follow(block("test plan=DIGEST = plan=5992b8d209ac"))


def test_reader_compares_progress_and_result_with_the_page(reader: Reader) -> None:
    shown = block("echo result; echo progress >&2")
    shown.shown.extend(["progress", "result"])
    reader.follow(shown)
    shown.shown.append("more")
    with pytest.raises(AssertionError):
        reader.follow(shown)


def block(*commands: str, code: int = 0) -> Block:
    return Block("a.md", 1, tuple(f"$ {text}" for text in commands), Mark(is_run=True, code=code))


def test_shell_keeps_what_a_command_has_defined(shell: Shell) -> None:
    assert shell.type("f() { echo \"$1 $B\"; }; export B='b c'; cd /") == Done(0, "", "")
    assert shell.type("f a; pwd") == Done(0, "a b c\n/\n", "")


def test_shell_returns_exit_code_and_both_streams_of_each_command(shell: Shell) -> None:
    assert shell.type("echo one >&2; printf two; false") == Done(1, "two", "one\n")
    assert shell.type("cat; true # comment") == Done(0, "", "")


def test_command_that_times_out_is_an_error(shell: Shell) -> None:
    with pytest.raises(AssertionError, match=r"sleep 1: 0\.1 s"):
        shell.type("sleep 1", timeout=0.1)


def test_command_that_exits_the_shell_is_an_error(shell: Shell) -> None:
    with pytest.raises(AssertionError, match="exit 3 ended the shell: last"):
        shell.type("echo last; exit 3")


def test_reader_compares_exit_code_of_last_command(reader: Reader) -> None:
    reader.follow(block("true", "(exit 3)", code=3))
    with pytest.raises(AssertionError, match=r"a\.md:1: false ended with 1"):
        reader.follow(block("false", "true"))
    with pytest.raises(AssertionError, match="true ended with 0"):
        reader.follow(block("true", code=3))
