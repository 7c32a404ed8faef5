"""Check that the host and its Salt master can run the extension."""

import re
import shutil
from typing import Optional, Tuple

from . import paths
from .errors import ExitCode, InstallError
from .host import Host
from .master import MIN_METALK8S_MAJOR, VERSION_LABEL, Master
from .record import Record
from .runners import call_runner, try_runner
from .sync import list_synced_entry_points

MIN_PYTHON = (3, 10)
MIN_SALT = (3006, 12)
# The first release of each Salt series that fixes CVE-2024-38822.
FIRST_SECURE_SALT = {3006: MIN_SALT, 3007: (3007, 4)}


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


def check_versions(host: Host) -> None:
    """Raise InstallError, listing every problem, if MetalK8s, Salt or Python is too old."""
    versions_report = call_runner(host, ["--versions-report"])
    results = [
        _find_metalk8s_problem(host),
        _find_version_problem(versions_report, "Salt", MIN_SALT),
        _find_version_problem(versions_report, "Python", MIN_PYTHON),
    ]
    problems = [problem for problem in results if problem]
    if problems:
        problems.append("nothing was changed: upgrade MetalK8s first")
        raise InstallError(ExitCode.REQUIREMENTS_NOT_MET, *problems)


def _find_metalk8s_problem(host: Host) -> Optional[str]:
    manifest = host.read_text(paths.MASTER_MANIFEST) or ""
    pattern = re.escape(VERSION_LABEL) + r""": *['"]?(?P<version>(?P<major>\d+)\.[^'"\s]*)"""
    match = re.search(pattern, manifest)
    if match and int(match.group("major")) < MIN_METALK8S_MAJOR:
        return f"MetalK8s {match.group('version')}: at least {MIN_METALK8S_MAJOR} is required"
    return None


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
