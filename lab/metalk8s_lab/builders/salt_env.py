"""Pack Salt in a virtual environment at /opt/salt: one archive for minions, one for the master."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

from metalk8s_lab.builders import chroot, rootfs, salt_3002, salt_python, tarball
from metalk8s_lab.builders.cache import digest, file_digest, get_or_build
from metalk8s_lab.registries import PYPI, explain_download_errors
from metalk8s_lab.settings import OLD_SALT_VERSION, SALT_VERSION, Settings

_VENV = "opt/salt"
# Increase this to invalidate the cache when a change to the code below changes its output.
_RECIPE_VERSION = 3
_PINNED = "--constraint=/constraints.txt"
_PIP_PREFIXES = ("pip/", "pip-")
# The drivers of salt-cloud, and the asyncio half of the Kubernetes client.
_UNUSED_PREFIXES = ("libcloud/", "kubernetes/aio/")


def compute_cache_key(settings: Settings) -> str:
    """Return a digest of everything that determines the two Salt environments."""
    if settings.salt_version == OLD_SALT_VERSION:
        salt_3006_key = compute_cache_key(replace(settings, salt_version=SALT_VERSION))
        return digest(salt_3006_key, *salt_3002.list_cache_inputs(settings))
    python = salt_python.list_cache_inputs(settings.salt_version)
    return digest(
        rootfs.compute_cache_key(),
        settings.salt_version,
        file_digest(settings.constraints),
        _PIP_PREFIXES,
        _UNUSED_PREFIXES,
        _RECIPE_VERSION,
        *python,
    )


def build(settings: Settings) -> Path:
    """Return the directory with ``salt-minion.tar`` and ``salt-master.tar``."""
    path = settings.cache / "salt" / f"{settings.salt_version}-{compute_cache_key(settings)}"
    return get_or_build(
        path,
        f"installing Salt {settings.salt_version} from PyPI",
        lambda output: _install_and_pack(settings, output),
    )


def _install_and_pack(settings: Settings, output: Path) -> None:
    if settings.salt_version == OLD_SALT_VERSION:
        salt_3006 = build(replace(settings, salt_version=SALT_VERSION))
        salt_3002.install_and_pack(settings, salt_3006 / "salt-minion.tar", output)
        return
    with chroot.create_temporary(settings, f"salt-{settings.salt_version}") as system:
        python = salt_python.install(system, settings.salt_version, f"/{_VENV}/python")
        system.run(python, "-m", "venv", f"/{_VENV}", timeout=300)

        (system.root / "constraints.txt").write_text(settings.constraints.read_text())
        _pip_install(system, "salt", _PINNED)
        # Another release replaces only Salt itself, because the newest ones can require versions
        # of their dependencies that a registry does not have yet.
        _pip_install(system, f"salt=={settings.salt_version}", "--no-deps")
        minion_files = _list_files(system, with_pip=False)
        _compile(system, minion_files)
        # List the files again to include the new bytecode.
        tarball.write(output / "salt-minion.tar", _list_files(system, with_pip=False))

        _pip_install(system, "kubernetes", _PINNED)
        _compile(system, _list_files(system, with_pip=True) - minion_files)
        tarball.write(output / "salt-master.tar", _list_files(system, with_pip=True))
        (output / "freeze.txt").write_text(system.run(f"/{_VENV}/bin/pip", "freeze"))


def _pip_install(system: chroot.Chroot, requirement: str, option: str) -> None:
    # pip's bytecode is validated by timestamps, which our archives do not keep.
    pip = [f"/{_VENV}/bin/pip", "install", "--quiet", "--no-compile"]
    with explain_download_errors(requirement, PYPI):
        system.run(*pip, option, requirement, timeout=1800)


def _list_files(system: chroot.Chroot, *, with_pip: bool) -> set[tarball.Entry]:
    """Return an archive entry for each file of Salt's virtualenv that the hosts need."""
    return set(
        tarball.walk_tree(system.root / _VENV, _VENV, lambda path: _is_needed(path, with_pip))
    )


def _compile(system: chroot.Chroot, files: set[tarball.Entry]) -> None:
    """Compile the Python files to bytecode, so that the hosts do not have to.

    The sources never change, so the bytecode is marked as ``unchecked-hash``: Python loads it
    without checking the source file. That halves the reads at startup.
    """
    sources = sorted(f"/{file.name}\n" for file in files if file.name.endswith(".py"))
    (system.root / "sources.txt").write_text("".join(sources))
    compileall = [f"/{_VENV}/bin/python", "-m", "compileall", "-q", "-f", "-i", "/sources.txt"]
    compileall.append("--invalidation-mode=unchecked-hash")
    # Salt contains files for other Python versions that do not compile: pack their source alone.
    system.run("sh", "-c", '"$@" || true', "sh", *compileall, timeout=1800)


def _is_needed(path: str, with_pip: bool) -> bool:
    """Return whether a path, relative to the virtualenv, belongs in the archive.

    Tests, headers and wheels are left out. The wheels only serve to create other virtualenvs.
    """
    package_path = path.partition("site-packages/")[2] + "/"
    if package_path.startswith(_UNUSED_PREFIXES):
        return False
    if not with_pip and package_path.startswith(_PIP_PREFIXES):
        return False
    parents = path.split("/")[:-1]
    if "tests" in parents or "test" in parents:
        return False
    if path.startswith(("include/", "share/")):
        return False
    return not path.endswith((".whl", ".pyi", ".c"))
