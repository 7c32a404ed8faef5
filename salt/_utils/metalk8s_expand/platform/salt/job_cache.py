"""Check that the Salt master can store jobs and their results."""

from __future__ import annotations

import errno
import shlex
import tempfile
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from metalk8s_expand.platform.errors import SettingsError
from metalk8s_expand.platform.hints import Command, Hint, Text

# The result of a deployment is a few hundred kilobytes.
MAX_RESULT_BYTES = 1024 * 1024


def ensure_space(opts: Mapping[str, Any]) -> None:
    """Raise SettingsError if the master's job cache has no room for the result of a job.

    Without a stored result, an orchestration that succeeded is indistinguishable from one that was
    killed. This writes a temporary file to find out, and checks only the ``local_cache`` returner.
    """
    if opts.get("master_job_cache") != "local_cache":
        return
    directory = Path(str(opts["cachedir"])) / "jobs"
    try:
        directory.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryFile(dir=directory) as file:
            file.write(bytes(MAX_RESULT_BYTES))
    except OSError as error:
        quoted = shlex.quote(str(directory))
        hint: Text
        if error.errno in (errno.ENOSPC, errno.EDQUOT):
            hint = Hint(
                "free space or inodes; on the Salt master, see: ",
                Command(f"df -h {quoted} && df -i {quoted}"),
            )
        else:
            hint = f"make {directory} a directory that the user of the Salt master can write to"
        raise SettingsError(
            f"the master cannot store results of jobs in {directory}: {error.strerror}, so nothing"
            " was started",
            code="job-cache-unwritable",
            hint=hint,
        ) from error
