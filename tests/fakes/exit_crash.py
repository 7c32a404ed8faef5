"""Make py-rattler's rare crash at exit certain.

See https://github.com/PyO3/pyo3-async-runtimes/issues/40.
"""

from pathlib import Path

_SITECUSTOMIZE = """
import atexit, os, pathlib

@atexit.register
def crash_if_tokio_runs():
    names = pathlib.Path("/proc/self/task").glob("*/comm")
    if any(name.read_text().startswith("tokio") for name in names):
        os._exit(139)
"""


def install(directory: Path) -> None:
    """Fail each Python with this directory on its path that shuts down while tokio has threads."""
    (directory / "sitecustomize.py").write_text(_SITECUSTOMIZE)
