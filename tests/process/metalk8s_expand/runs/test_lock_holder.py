"""Detect the end of a lock holder's process."""

from __future__ import annotations

import os

from metalk8s_expand.runs.locking.holder import describe_this_process, has_ended


class TestProcessEnd:
    def test_exited_process_and_zombie_have_ended(self) -> None:
        child = os.fork()
        if not child:
            os._exit(0)
        parts = describe_this_process("r", "d").process.split("/")
        mine = "/".join([*parts[:2], str(child), "1"])
        assert has_ended(mine), "a zombie has exited"
        os.waitpid(child, 0)
        assert has_ended(mine)
