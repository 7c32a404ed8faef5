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


def report_status(host: Host, master: Master) -> ExitCode:
    """Print ``metalk8s_expand.status`` and any pillar problem. Return the installer's exit code."""
    command = ["salt-run", "--log-level=quiet", "metalk8s_expand.status"]
    result = run_in_master(host, command, STATUS_TIMEOUT_S)
    output = result.stdout or result.stderr
    print_info("\n$ salt-run metalk8s_expand.status\n" + output.rstrip())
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
    """Return an explanation if the master's pillar lacks the declaration, or else None."""
    trees = try_runner(host, "metalk8s_expand.trees")
    if not isinstance(trees, dict) or trees.get("declared", True):
        return None
    return (
        f"the pillar of {master.id} has no metalk8s_expand key: Salt reads only one top file for "
        f"saltenv base, {_find_effective_top_file(host)}: add these lines to it under base, then "
        f"run salt-run metalk8s_expand.status:\n{render_top_entry(master)}"
    )


def _find_effective_top_file(host: Host) -> str:
    """Return the first pillar top file of saltenv base, other than the pillar guard's."""
    for directory in read_roots(host, "pillar_roots").get("base", []):
        path = f"{directory}/{TOP_FILE}"
        if host.has_file(path) and not directory.endswith(paths.PILLAR_GUARD):
            return path
    return TOP_FILE
