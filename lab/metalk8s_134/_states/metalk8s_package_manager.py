"""Stand-ins for MetalK8s's RPM packages: Debian packages that own the same kind of paths."""

import tempfile
from pathlib import Path

VERSION_LOCKS = Path("/etc/dnf/plugins/versionlock.list")
CONTROL = """Package: {name}
Version: 1.0-1
Architecture: all
Maintainer: lab
Description: stand-in for an RPM package
"""


def installed(name, directories=(), files=None):
    """Install a package with these directories and files, and lock its version.

    Like a package manager, this does not restore the paths of a package that is already installed.
    """
    changes = {}
    if not Path(f"/var/lib/dpkg/info/{name}.list").exists():
        changes["installed"] = name
    lock = f"{name}-0:1.0-1.*\n"
    if not VERSION_LOCKS.exists() or lock not in VERSION_LOCKS.read_text():
        changes["locked"] = name
    if changes and __opts__["test"]:
        return {"name": name, "result": None, "changes": changes, "comment": ""}
    if "installed" in changes:
        _build_and_install(name, directories, files or {})
    if "locked" in changes:
        VERSION_LOCKS.parent.mkdir(parents=True, exist_ok=True)
        with VERSION_LOCKS.open("a") as file:
            file.write(lock)
    return {"name": name, "result": True, "changes": changes, "comment": ""}


def _build_and_install(name, directories, files):
    with tempfile.TemporaryDirectory() as scratch:
        root = f"{scratch}/root"
        for directory in directories:
            Path(root + directory).mkdir(parents=True)
        for path, text in {**files, "/DEBIAN/control": CONTROL.format(name=name)}.items():
            Path(root + path).parent.mkdir(parents=True, exist_ok=True)
            Path(root + path).write_text(text)
        archive = f"{scratch}/package.deb"
        for command in (
            ["chmod", "--recursive", "u=rwX,go=rX", root],
            ["dpkg-deb", "-Znone", "--build", root, archive],
            ["dpkg", "--force-unsafe-io", "--install", archive],
        ):
            __salt__["cmd.run"](command, raise_err=True)
