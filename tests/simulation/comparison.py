"""Show how the working tree's recorded output differs from that of a commit, for ``make compare``."""

from __future__ import annotations

import argparse
import os
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
RECORDINGS = ROOT / "build" / "recordings"


def record(tree, directory, only):
    """Each tree runs its own simulation, which depends on the layout of its library."""
    partial = directory.with_suffix(".partial")
    for each in (directory, partial):
        shutil.rmtree(each, ignore_errors=True)
    # The order of a set depends on the seed, and the width of the text on the terminal.
    environment = {"PYTHONPATH": "salt/_utils", "PYTHONHASHSEED": "0", "COLUMNS": "100"}
    command = [sys.executable, "-m", "tests.simulation.recording", partial, only]
    subprocess.run(command, cwd=tree, env=os.environ | environment, check=True)
    partial.rename(directory)


def record_commit(revision, only):
    """Return the directory of a commit's recording, which is only made once."""
    commit = _run_git("rev-parse", "--short", f"{revision}^{{commit}}").decode().strip()
    directory = RECORDINGS / f"{commit}{only and '-'}{only}"
    if not directory.exists():
        with tempfile.TemporaryDirectory() as tree:
            subprocess.run(["tar", "-x", "-C", tree], input=_run_git("archive", commit), check=True)
            record(tree, directory, only)
    return directory


def _run_git(*arguments):
    return subprocess.run(["git", *arguments], cwd=ROOT, stdout=subprocess.PIPE, check=True).stdout


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--base", default="HEAD")
    parser.add_argument("--new", help="a commit to use instead of the working tree")
    parser.add_argument("--only", default="", help="a part of the situations' names")
    arguments = parser.parse_args()
    base = record_commit(arguments.base, arguments.only)
    if arguments.new:
        new = record_commit(arguments.new, arguments.only)
    else:
        new = RECORDINGS / "working-tree"
        record(ROOT, new, arguments.only)
    # The header of each hunk names the command that it belongs to.
    command = [
        "diff",
        "--unified=2",
        "--new-file",
        "--show-function-line=^\\$ ",
        base.name,
        new.name,
    ]
    return subprocess.run(command, cwd=RECORDINGS, check=False).returncode


if __name__ == "__main__":
    sys.exit(main())
