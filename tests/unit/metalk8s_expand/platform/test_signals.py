"""Signals between two steps."""

from __future__ import annotations

import os
import signal
import threading

import pytest

from metalk8s_expand.platform import signals


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
def test_first_signal_is_recorded_and_second_interrupts(number: signal.Signals) -> None:
    before = signal.getsignal(number)
    with pytest.raises(KeyboardInterrupt), signals.handle_signals() as flag:
        assert flag.name == ""
        os.kill(os.getpid(), number)
        assert flag.name == number.name
        os.kill(os.getpid(), number)
    assert signal.getsignal(number) == before


def test_sighup_is_ignored() -> None:
    with signals.handle_signals() as flag:
        os.kill(os.getpid(), signal.SIGHUP)
        assert flag.name == ""


def test_other_threads_install_no_handlers() -> None:
    names: list[str] = []

    def work() -> None:
        with signals.handle_signals() as flag:
            names.append(flag.name)

    thread = threading.Thread(target=work)
    thread.start()
    thread.join()
    assert names == [""]
