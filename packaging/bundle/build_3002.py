"""Build the archive for MetalK8s 128 to 133, whose Salt 3002 runs on Python 3.6.

It contains the plain archive's files, a private Python runtime for the library, and the Python 3.6
code that connects Salt to it. The build is reproducible. The first build downloads the runtime's
packages, and later builds read them from the cache.
"""

from __future__ import annotations

import argparse
import sys
from collections.abc import Sequence
from pathlib import Path

from bundle import build as plain
from bundle import dual_plugins, old_minions, thin_plugins
from runtime import assembly, cache
from runtime.errors import RuntimeBuildError

RUNTIME_DIRECTORY = "python"
VARIANT = plain.Variant(
    suffix="-salt3002",
    executables=(*plain.PLAIN.executables, f"{RUNTIME_DIRECTORY}/{assembly.INTERPRETER}"),
    # Level 9 takes several times as long, for an archive of almost the same size.
    gzip_level=6,
)


def collect_files(root: Path) -> dict[str, bytes]:
    """Return the content of every file in the archive except SHA256SUMS, by its path there."""
    runtime_files = assembly.collect_files(cache.find_directory())
    files = {
        **plain.collect_files(root),
        **{f"{RUNTIME_DIRECTORY}/{path}": data for path, data in runtime_files.items()},
        **thin_plugins.collect_files(root),
        **old_minions.collect_files(root),
    }
    return {**files, **dual_plugins.collect_files(files)}


def build(directory: Path) -> Path:
    """Write this checkout's archive and its ``.sha256`` file to a directory. Return its path."""
    return plain.write_archive(plain.ROOT, collect_files(plain.ROOT), directory, VARIANT)


def main(argv: Sequence[str]) -> int:
    """Build the archive, and print its path and its checksum."""
    parser = argparse.ArgumentParser(prog="python -m bundle.build_3002", description=__doc__)
    parser.add_argument("directory", nargs="?", type=Path, default=plain.ROOT / "dist")
    arguments = parser.parse_args(argv)
    try:
        plain.print_archive(build(arguments.directory))
    except RuntimeBuildError as error:
        print(f"bundle-3002: {error}", file=sys.stderr)
        return 1
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
