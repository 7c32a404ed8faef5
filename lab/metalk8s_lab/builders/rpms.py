"""Build small RPM packages with the names, relations and directories of the real ones.

They contain no programs: those come from the lab's artifacts.
"""

from __future__ import annotations

import json
import shutil
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field, replace
from pathlib import Path

from metalk8s_lab.builders.chroot import Chroot
from metalk8s_lab.settings import LAB_DIR

# Each imitation lists its packages here.
VERSION_FILES = (
    LAB_DIR / "metalk8s_133/salt/metalk8s/versions.json",
    LAB_DIR / "metalk8s_134/metalk8s/versions.json",
)
DEBIAN_PYTHON = "/usr/bin/python3.13"
PLATFORM_PYTHON = "/usr/libexec/platform-python"
_BUILD_DIRECTORY = "rpmbuild"


@dataclass(frozen=True)
class Package:
    """What an RPM package declares and installs."""

    name: str
    version: str = "1-1"
    # Lines of the spec's preamble, such as "Requires: runc".
    relations: tuple[str, ...] = ()
    directories: tuple[str, ...] = ()
    # The content of each file, and the target of each link, by path.
    files: Mapping[str, str] = field(default_factory=dict)
    links: Mapping[str, str] = field(default_factory=dict)
    post_install: str = ""


_PRELOAD_UNIT = "/usr/lib/systemd/system/containerd-image-preload"
_METALK8S_PACKAGES = (
    Package("kubelet", directories=("/etc/kubernetes/manifests", "/var/lib/kubelet")),
    Package(
        "containerd.io",
        relations=("Requires: container-selinux", "Conflicts: runc", "Obsoletes: runc < 2"),
        directories=("/etc/containerd",),
    ),
    Package("salt-minion", directories=("/etc/salt/minion.d", "/etc/salt/pki/minion")),
    Package(
        "containerd-image-preload",
        files={
            f"{_PRELOAD_UNIT}.service": (
                "[Unit]\nRequires=containerd.service\nAfter=containerd.service\n"
                "[Service]\nType=oneshot\nExecStart=/bin/true\n"
            ),
            f"{_PRELOAD_UNIT}.timer": (
                "[Timer]\nOnBootSec=0\nOnUnitActiveSec=10min\n[Install]\nWantedBy=timers.target\n"
            ),
        },
    ),
)


def list_os_packages(major: str) -> list[Package]:
    """Return the packages in the repositories of a major release of Rocky Linux."""
    provided = ("/bin/sh", "system-release", f"system-release(releasever) = {major}")
    packages = [
        Package("rocky-release", relations=tuple(f"Provides: {name}" for name in provided)),
        Package("python3-dnf-plugin-versionlock"),
        Package("container-selinux"),
        Package("runc"),
        Package("podman", relations=("Requires: runc >= 1",)),
    ]
    new_python = Package("python3.12", links={"/usr/bin/python3.12": DEBIAN_PYTHON})
    if major != "8":
        return [*packages, new_python]
    old_python = Package(
        "python36", relations=("Provides: python3",), links={"/usr/bin/python3.6": PLATFORM_PYTHON}
    )
    return [*packages, _add_alternative(new_python, 1), _add_alternative(old_python, 2)]


def _add_alternative(python: Package, priority: int) -> Package:
    [program] = python.links
    command = f"alternatives --install /usr/bin/python3 python3 {program} {priority}"
    return replace(python, post_install=command)


def list_metalk8s_packages() -> dict[str, list[Package]]:
    """Return the packages of each imitation, by its version of MetalK8s."""
    packages = {}
    for path in VERSION_FILES:
        versions = json.loads(path.read_text())
        # They are the same for all systems.
        listed = versions["packages"]["redhat"]["8"]
        packages[versions["metalk8s"]["version"]] = [
            replace(package, version=listed[package.name]["version"])
            for package in _METALK8S_PACKAGES
            if package.name in listed
        ]
    return packages


def build_repository(system: Chroot, packages: Iterable[Package], target: Path) -> None:
    """Create a dnf repository at ``target``. The system must have rpm and createrepo_c."""
    directory = system.root / _BUILD_DIRECTORY
    for package in packages:
        _write_payload(package, directory / package.name)
        (directory / "spec").write_text(_format_spec(package))
        definition = f"--define=_topdir /{_BUILD_DIRECTORY}"
        system.run("rpmbuild", "-bb", "--quiet", definition, f"/{_BUILD_DIRECTORY}/spec")
    system.run("createrepo_c", "--quiet", f"/{_BUILD_DIRECTORY}/RPMS/noarch")
    shutil.copytree(directory / "RPMS/noarch", target)
    shutil.rmtree(directory)


def _write_payload(package: Package, root: Path) -> None:
    parents = [Path(path).parent for path in (*package.files, *package.links)]
    for directory in ("/", *package.directories, *parents):
        Path(f"{root}{directory}").mkdir(parents=True, exist_ok=True)
    for path, text in package.files.items():
        Path(f"{root}{path}").write_text(text)
    for path, target in package.links.items():
        Path(f"{root}{path}").symlink_to(target)


def _format_spec(package: Package) -> str:
    version, release = package.version.split("-")
    lines = [
        f"Name: {package.name}",
        f"Version: {version}",
        f"Release: {release}",
        "Summary: A package of the lab",
        "License: Apache-2.0",
        "BuildArch: noarch",
        "AutoReqProv: no",
        *package.relations,
        "%description",
        "%install",
        f"cp -a /{_BUILD_DIRECTORY}/{package.name}/. %{{buildroot}}",
        "%files",
        "%defattr(644,root,root,755)",
        *package.directories,
        *package.files,
        *package.links,
    ]
    if package.post_install:
        lines += ["%post", package.post_install]
    return "\n".join(lines) + "\n"
