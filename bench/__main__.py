"""Run the benchmarks and print a table. Exit with 1 if any of them misses its limit."""

from __future__ import annotations

import argparse
import importlib
import sys
from collections.abc import Iterator, Sequence

from bench.rows import Row, format_table

# Each part is a module whose ``run_benchmarks`` function yields rows of the result table.
PARTS = ("api", "ssh", "preflight")
# These run only when named: "fleet" and "sync" take minutes, and the others need the lab and up to
# an hour.
OPTIONAL_PARTS = ("dead_host", "expansion", "fleet", "old_salt", "sync")


def main(arguments: Sequence[str]) -> int:
    """Run the parts named in ``arguments``. Return 0 if all results are within their limits."""
    parser = argparse.ArgumentParser(prog="python -m bench", description=__doc__)
    parser.add_argument(
        "part",
        nargs="*",
        default=PARTS,
        help=f"{', '.join(PARTS)}, which are the default, or {', '.join(OPTIONAL_PARTS)}",
    )
    selected = parser.parse_args(arguments).part
    if unknown := sorted(set(selected) - {*PARTS, *OPTIONAL_PARTS}):
        parser.error(f"unknown: {', '.join(unknown)}")
    lines = list(_run_parts(selected))
    print(f"\n{format_table(lines)}")
    return 0 if lines and all(line.ok for line in lines) else 1


def _run_parts(parts: Sequence[str]) -> Iterator[Row]:
    """Run each benchmark module, and print its results as soon as they are available."""
    for part in parts:
        for line in importlib.import_module(f"bench.{part}").run_benchmarks():
            print(line, flush=True)
            yield line


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
