"""Download and check the runtime's packages, so that later builds need no network."""

import sys

from runtime import assembly, cache
from runtime.errors import RuntimeBuildError

if __name__ == "__main__":
    try:
        assembly.collect_files(cache.find_directory())
    except RuntimeBuildError as error:
        sys.exit(f"runtime: {error}")
