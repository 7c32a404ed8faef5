"""Search a running process for secrets."""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path

from tests.lab import leaks


def test_search_covers_files_and_arguments(tmp_path: Path) -> None:
    """The search reports caches that may contain a pillar separately."""
    for name in ("log", "kept", "clean"):
        (tmp_path / name).write_text("nothing" if name == "clean" else "xx-hidden-in-a-file-yy")
    request = {
        "secrets": {"file": ["hidden-in-a-file"], "argument": ["hidden-in-an-" + "argument"]},
        "places": [str(tmp_path)],
        "pillars": f"{tmp_path}/kept",
    }
    program = [sys.executable, "-c", leaks.SEARCH, "hidden-in-an-argument"]
    process = subprocess.run(
        program, input=json.dumps(request), capture_output=True, text=True, timeout=60, check=True
    )
    report = json.loads(process.stdout)
    assert [f"{tmp_path}/log", "file"] in report["found"]
    assert [label for where, label in report["found"] if where.endswith("/cmdline")] == ["argument"]
    assert list(report["kept"]) == [f"{tmp_path}/kept"]
