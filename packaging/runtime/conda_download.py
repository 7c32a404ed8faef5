"""Download, verify and unpack one conda package.

``runtime.conda`` and the lab run this script in a process of its own, because it has to skip
Python's shutdown. It imports only py-rattler and the standard library.
"""

from __future__ import annotations

import argparse
import asyncio
import hashlib
import os
import sys
import tempfile
from pathlib import Path

from rattler import Channel, Client
from rattler.package_streaming import download_to_path, extract

_TIMEOUT_S = 900


def main() -> str | None:
    """Unpack the package. Return an error message, or None on success."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("channel", help="the name or URL of a channel")
    parser.add_argument("path", help="the path of the package in the channel")
    parser.add_argument("sha256", help="the expected checksum")
    parser.add_argument("target", type=Path, help="the directory to unpack into")
    arguments = parser.parse_args()

    url = Channel(arguments.channel).base_url + arguments.path
    with tempfile.TemporaryDirectory(dir=arguments.target) as scratch:
        archive = Path(scratch) / Path(arguments.path).name
        client = Client.default_client(timeout=_TIMEOUT_S)
        try:
            asyncio.run(download_to_path(client, url, archive))
        except Exception as error:  # py-rattler's exceptions have no common base class.
            return str(error)
        # py-rattler 0.30 accepts an expected checksum but does not enforce it.
        checksum = hashlib.sha256(archive.read_bytes()).hexdigest()
        if checksum != arguments.sha256:
            return f"checksum mismatch: expected SHA-256 {arguments.sha256}, got {checksum}"
        extract(archive, arguments.target)
    return None


if __name__ == "__main__":
    failure = main()
    if failure is not None:
        print(failure, file=sys.stderr, flush=True)
    # Skip Python's shutdown. py-rattler's threads cannot be stopped, and crash the process if they
    # call into Python during it: https://github.com/PyO3/pyo3-async-runtimes/issues/40
    os._exit(0 if failure is None else 1)
