"""Check that the host and its Salt master can run the extension."""

import re
import shutil
from typing import Optional, Tuple

from . import paths
from .archive import Archive
from .containers import run_in_master
from .errors import ExitCode, InstallError
from .host import Host
from .master import (
    MIN_METALK8S_MAJOR,
    MIN_SALT_3002_METALK8S_MAJOR,
    Master,
    has_salt_3002,
    read_metalk8s_version,
)
from .output import get_last_line
from .record import Record
from .runners import SALT_TIMEOUT_S, call_runner, try_runner
from .sync import list_synced_entry_points

MIN_PYTHON = (3, 10)
MIN_SALT = (3006, 12)
# The first release of each Salt series that fixes CVE-2024-38822.
FIRST_SECURE_SALT = {3006: MIN_SALT, 3007: (3007, 4)}
# What MetalK8s 128 to 133 have. No release of Salt 3002 fixes that CVE, so it is accepted there.
MIN_OLD_PYTHON = (3, 6)
MIN_OLD_SALT = (3002, 0)
# The processor that the private interpreter is built for.
INTERPRETER_MACHINE = "x86_64"


def check_bootstrap_host(host: Host) -> None:
    """Raise InstallError, listing every problem, unless this is a MetalK8s bootstrap host."""
    problems = []
    if shutil.which("crictl") is None:
        problems.append("cannot find crictl, which MetalK8s installs on every node")
    for path in (paths.BOOTSTRAP_CONFIG, paths.MASTER_MANIFEST):
        if not host.has_file(path):
            problems.append(f"cannot find {path}, which MetalK8s writes on its bootstrap host")
    if problems:
        problems.append("nothing was changed: run ./install on the bootstrap host")
        raise InstallError(ExitCode.REQUIREMENTS_NOT_MET, *problems)


def check_versions(host: Host, archive: Archive) -> None:
    """Raise InstallError, listing every problem, if the archive cannot run on this master."""
    metalk8s_version = read_metalk8s_version(host)
    if has_salt_3002(metalk8s_version):
        _check_salt_3002_host(host, archive, metalk8s_version)
        min_salt, min_python = MIN_OLD_SALT, MIN_OLD_PYTHON
    else:
        min_salt, min_python = MIN_SALT, MIN_PYTHON

    versions_report = call_runner(host, ["--versions-report"])
    results = [
        _find_version_problem(versions_report, "Salt", min_salt),
        _find_version_problem(versions_report, "Python", min_python),
    ]
    problems = [problem for problem in results if problem]
    if problems:
        problems.append("nothing was changed: upgrade MetalK8s first")
        raise InstallError(ExitCode.REQUIREMENTS_NOT_MET, *problems)


def _check_salt_3002_host(host: Host, archive: Archive, metalk8s_version: str) -> None:
    """Raise InstallError unless the archive supports this host, whose MetalK8s is before 134."""
    machine = host.read_machine()
    if int(metalk8s_version.partition(".")[0]) < MIN_SALT_3002_METALK8S_MAJOR:
        problem = f"at least {MIN_SALT_3002_METALK8S_MAJOR} is required"
        hint = "upgrade MetalK8s first"
    elif machine != INTERPRETER_MACHINE:
        problem = f"the archive for this version runs only on {INTERPRETER_MACHINE}, not {machine}"
        hint = f"upgrade to MetalK8s {MIN_METALK8S_MAJOR} first"
    elif not archive.supports_salt_3002():
        problem = f"this archive requires at least {MIN_METALK8S_MAJOR}"
        hint = f"install metalk8s-expand-{archive.version}-salt3002.tar.gz instead"
    else:
        return
    raise InstallError(
        ExitCode.REQUIREMENTS_NOT_MET,
        f"MetalK8s {metalk8s_version}: {problem}",
        f"nothing was changed: {hint}",
    )


def check_interpreter_starts(host: Host, archive: Archive) -> None:
    """Raise InstallError unless the installed private Python starts in the master's container."""
    interpreter = paths.get_tree_path(archive.tree_name, paths.INTERPRETER)
    result = run_in_master(host, [interpreter, "-I", "-B", "-c", "pass"], SALT_TIMEOUT_S)
    if result.exit_code != 0:
        cause = get_last_line(result.stdout + "\n" + result.stderr)
        raise InstallError(
            ExitCode.FAILED,
            f"{interpreter} does not start in the master's container: {cause}",
            f"the master's configuration was not changed: check that {paths.SALT_DIR} is not "
            "mounted with noexec, then run the same command again",
        )


def _find_version_problem(
    versions_report: str, program: str, minimum: Tuple[int, int]
) -> Optional[str]:
    """Return why the master's version of Salt or Python is unsupported, or None."""
    match = re.search(rf"^\s*{program}:\s*(\d+(?:\.\d+)*)", versions_report, re.MULTILINE)
    if not match:
        return f"salt-run --versions-report on the master does not list {program}"

    version = tuple(int(number) for number in match.group(1).split("."))
    major = version[0]
    required = FIRST_SECURE_SALT.get(major, minimum)
    if version >= required:
        return None

    problem = (
        f"the master has {program} {match.group(1)}: "
        f"at least {required[0]}.{required[1]} is required"
    )
    if major in FIRST_SECURE_SALT:
        problem += (
            ", because earlier releases let a minion impersonate another (CVE-2024-38822) and "
            "obtain its certificates"
        )
    return problem


def check_no_other_installation(host: Host, master: Master, record: Record) -> None:
    """Raise InstallError if the master has a copy of the extension that is not the installer's.

    An example is a wheel that was installed with pip in the master's image.
    """
    if record.files or list_synced_entry_points(host, master):
        return
    # For an unknown function, some Salt versions print a string and exit with 0.
    if isinstance(try_runner(host, "metalk8s_expand.trees"), dict):
        raise InstallError(
            ExitCode.REQUIREMENTS_NOT_MET,
            f"the master already has metalk8s_expand, but there is no {paths.RECORD_FILE}: remove "
            "the wheel from its image (pip uninstall metalk8s-expand), or the synced files from "
            "its saltenv",
        )
