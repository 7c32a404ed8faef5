"""Select the files for the Salt master's image.

The image consists of Debian packages from the hosts' base system, and Salt at /opt/salt. The
running container cannot write bytecode there, so the Python files are compiled in advance.
"""

from __future__ import annotations

import os
import stat
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

from metalk8s_lab.builders import chroot, tarball
from metalk8s_lab.builders.tarball import Entry
from metalk8s_lab.command import run
from metalk8s_lab.settings import Settings

REFERENCE = "docker.io/metalk8s/salt-master:lab"
# Programs that Salt and its runners call, and tools to debug with. Their dependencies are added.
PACKAGES = (
    "base-files", "ca-certificates", "coreutils", "dash", "dpkg", "findutils", "grep", "libc-bin",
    "libstdc++6", "openssh-client", "procps", "python3", "sed", "tar", "util-linux",
)  # fmt: skip
# Dependencies that do nothing in a container.
_EXCLUDED_PACKAGES = {
    "adduser",
    "debconf",
    "init-system-helpers",
    "mawk",
    "passwd",
    "perl-base",
    "tzdata",
}
_EXCLUDED_DIRECTORIES = (
    "/usr/share/doc/",
    "/usr/share/man/",
    "/usr/share/locale/",
    "/usr/share/info/",
    "/usr/lib/systemd/",
)
_PATHS_IN_EVERY_IMAGE = ("/etc/passwd", "/etc/group", "/etc/nsswitch.conf", "/tmp", "/root", "/run")
# Maintainer scripts create these files, so no package lists them. Python needs ld.so.cache.
_GENERATED_FILES = ("/etc/ssl/certs/ca-certificates.crt", "/etc/ld.so.cache")
_MERGED_USR_LINKS = ("bin", "sbin", "lib", "lib64")
_PYTHON_LIBRARY = "usr/lib/python3.13"
# MetalK8s's Salt master image has the same file.
_SSH_CONFIG = Entry("root/.ssh/config", 0o600, content=b"Host *\n    StrictHostKeyChecking no\n")


@contextmanager
def collect_entries(settings: Settings, salt_archive: Path) -> Iterator[list[Entry]]:
    """Yield the list of all files for the image, including those in ``salt_archive``.

    The entries refer to temporary files, so they are valid only inside the ``with`` block.
    """
    with chroot.create_temporary(settings, "salt-master") as system:
        run(["tar", "-C", system.root, "-xf", salt_archive], timeout=300)
        compileall = ["-m", "compileall", "-q", "-f", "--invalidation-mode", "unchecked-hash"]
        system.run("/usr/bin/python3", *compileall, f"/{_PYTHON_LIBRARY}", timeout=600)
        salt_entries = tarball.walk_tree(system.root / "opt/salt", "opt/salt")
        yield [*_collect_debian_entries(system.root), _SSH_CONFIG, *salt_entries]


def _collect_debian_entries(system: Path) -> list[Entry]:
    """Return archive entries for the files of ``PACKAGES`` and their dependencies in ``system``.

    Python bytecode and ``_GENERATED_FILES``, which no Debian package lists, are included too.
    """
    paths = set(_GENERATED_FILES)
    for package in resolve_dependencies(system, PACKAGES):
        paths.update(_list_package_files(system, package))
    for bytecode in (system / _PYTHON_LIBRARY).rglob("*.pyc"):
        paths.add(f"/{bytecode.relative_to(system)}")

    entries = [Entry(name, link=f"usr/{name}") for name in _MERGED_USR_LINKS]
    entries.append(Entry("var/run", link="/run"))
    for path in sorted(paths):
        if path.startswith(_EXCLUDED_DIRECTORIES) or path in _PATHS_IN_EVERY_IMAGE:
            continue
        entry = _make_entry(system, path.lstrip("/"))
        if entry is not None:
            entries.append(entry)
    return entries


def _make_entry(system: Path, name: str) -> Entry | None:
    """Return the entry for a regular file or a symbolic link, or None for anything else."""
    source = system / name
    try:
        status = source.lstat()
    except FileNotFoundError:
        return None
    # The caller adds the links for merged /usr and for /var/run itself.
    if stat.S_ISLNK(status.st_mode) and name not in (*_MERGED_USR_LINKS, "var/run"):
        return Entry(name, 0o777, link=os.readlink(source))
    if stat.S_ISREG(status.st_mode):
        return Entry(name, status.st_mode & 0o777, source=source)
    return None


def resolve_dependencies(system: Path, packages: Sequence[str]) -> list[str]:
    """Return the Debian packages and their transitive dependencies, sorted by name.

    Packages that are not installed in the root file system ``system``, or are in
    ``_EXCLUDED_PACKAGES``, are left out.
    """
    dependencies = _parse_dpkg_status((system / "var/lib/dpkg/status").read_text())
    resolved: set[str] = set()
    pending = list(packages)
    while pending:
        name = pending.pop()
        if name in dependencies and name not in resolved and name not in _EXCLUDED_PACKAGES:
            resolved.add(name)
            pending += dependencies[name]
    return sorted(resolved)


def _parse_dpkg_status(status: str) -> dict[str, list[str]]:
    """Map each package in dpkg's status file to the packages that can satisfy its dependencies."""
    dependencies = {}
    for paragraph in status.split("\n\n"):
        fields = {}
        for line in paragraph.splitlines():
            if ": " in line and not line.startswith(" "):
                name, value = line.split(": ", 1)
                fields[name] = value
        if "Package" in fields:
            depends = _parse_package_names(fields.get("Depends", ""))
            pre_depends = _parse_package_names(fields.get("Pre-Depends", ""))
            dependencies[fields["Package"]] = depends + pre_depends
    return dependencies


def _parse_package_names(relations: str) -> list[str]:
    """Return all package names in a field such as ``libc6:any (>= 2), vim | nano``."""
    names = []
    for relation in relations.replace("|", ",").split(","):
        words = relation.split()
        if words:
            names.append(words[0].partition(":")[0])
    return names


def _list_package_files(system: Path, package: str) -> list[str]:
    for path in sorted((system / "var/lib/dpkg/info").glob(f"{package}*.list")):
        if path.name.removesuffix(".list").partition(":")[0] == package:
            return [_normalize_usr_path(line) for line in path.read_text().splitlines()]
    return []


def _normalize_usr_path(path: str) -> str:
    """Return the path with merged-/usr links resolved: /lib/x becomes /usr/lib/x."""
    top_level, separator, _ = path.lstrip("/").partition("/")
    if separator and top_level in _MERGED_USR_LINKS:
        return f"/usr{path}"
    return path
