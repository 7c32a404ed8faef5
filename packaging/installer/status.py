"""Verify a finished installation by running the extension."""

from typing import Optional

from . import paths
from .containers import run_in_master
from .errors import ExitCode
from .host import Host
from .master import Master, read_roots
from .output import print_error, print_info
from .pillar import TOP_FILE, render_top_entry
from .runners import try_runner

STATUS_TIMEOUT_S = 300
# This makes the extension suggest commands that work on the host.
AS_LAUNCHER = ("env", "METALK8S_EXPAND_LAUNCHER=1")


def report_status(host: Host, master: Master) -> ExitCode:
    """Check a finished installation, print the results, and return the installer's exit code.

    Return FAILED if ``metalk8s-expand status`` fails, or if the master's pillar lacks the
    ``metalk8s_expand`` key.
    """
    command = [*AS_LAUNCHER, "salt-run", "--log-level=quiet", "metalk8s_expand.status"]
    result = run_in_master(host, command, STATUS_TIMEOUT_S)
    output = result.stdout or result.stderr
    print_info("\n$ metalk8s-expand status\n" + output.rstrip())
    if result.exit_code != 0:
        print_error(f"the extension is installed, but status exited with {result.exit_code}")

    if not host.list_directory(paths.PILLAR_DIR):
        print_info(
            f"note: MetalK8s's backup does not include the declaration: {paths.PILLAR_LINK} "
            f"contains symlinks or an empty directory, so it was not moved to {paths.PILLAR_DIR}"
        )
    pillar_problem = _find_pillar_problem(host, master)
    if pillar_problem:
        print_error(f"the extension is installed, but {pillar_problem}")

    if result.exit_code != 0 or pillar_problem:
        return ExitCode.FAILED
    return ExitCode.SUCCESS


def _find_pillar_problem(host: Host, master: Master) -> Optional[str]:
    """Return a message with the fix if the master's pillar lacks the ``metalk8s_expand`` key.

    Return None if the key is there, or if the master cannot be queried.
    """
    trees = try_runner(host, "metalk8s_expand.trees")
    if not isinstance(trees, dict) or trees.get("declared", True):
        return None
    return (
        f"the pillar of {master.id} has no metalk8s_expand key: Salt reads only one top file for "
        f"saltenv base, {_find_effective_top_file(host)}: add these lines to it under base, then "
        f"run metalk8s-expand status:\n{render_top_entry(master)}"
    )


def _find_effective_top_file(host: Host) -> str:
    """Return the path of the pillar top file that an operator must edit for saltenv base.

    That is the first one in ``pillar_roots``, not counting the extension's wrapper in
    ``paths.PILLAR_GUARD``, which only renders the real one. Return "top.sls" if there is none.
    """
    for directory in read_roots(host, "pillar_roots").get("base", []):
        path = f"{directory}/{TOP_FILE}"
        if host.has_file(path) and not directory.endswith(paths.PILLAR_GUARD):
            return path
    return TOP_FILE
