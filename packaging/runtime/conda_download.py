"""Download one file of conda-forge: ``conda_download.py PATH_IN_CHANNEL TARGET``.

This needs a process of its own, which skips Python's shutdown. The threads of py-rattler cannot be
stopped, and crash the process if they call into Python during that shutdown:
https://github.com/PyO3/pyo3-async-runtimes/issues/40
"""

from __future__ import annotations

import asyncio
import os
import sys
from pathlib import Path

from rattler import Channel, Client
from rattler.package_streaming import download_to_path

_TIMEOUT_S = 900


def main() -> int:
    """Download the file, and return the exit code."""
    path, target = sys.argv[1:]
    url = Channel(os.environ.get("CONDA_FORGE_MIRROR") or "conda-forge").base_url + path
    try:
        asyncio.run(download_to_path(Client.default_client(timeout=_TIMEOUT_S), url, Path(target)))
    except Exception as error:  # py-rattler's exceptions have no common base class.
        print(error, file=sys.stderr, flush=True)
        return 1
    return 0


if __name__ == "__main__":
    os._exit(main())
