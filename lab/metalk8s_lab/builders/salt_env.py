"""Pack Salt in a virtual environment at /opt/salt: one archive for minions, one for the master."""

from __future__ import annotations

from pathlib import Path

from metalk8s_lab.builders import chroot, rootfs, salt_python, tarball
from metalk8s_lab.builders.cache import cached, digest, file_digest
from metalk8s_lab.registries import PYPI, downloading
from metalk8s_lab.settings import KUBERNETES_CLIENT_VERSION, Settings

_HOME = "opt/salt"
_RECIPE = 3  # raise it when a change of the steps below changes their result
_PIP = ("pip/", "pip-")
# The drivers of salt-cloud, and the asyncio half of the Kubernetes client.
_UNUSED = ("libcloud/", "kubernetes/aio/")


def key(settings: Settings) -> str:
    """Return a digest of the input of the environments."""
    pinned = file_digest(settings.constraints) if settings.constraints.exists() else None
    python = salt_python.key(settings.salt_version)
    return digest(
        rootfs.key(),
        settings.salt_version,
        KUBERNETES_CLIENT_VERSION,
        pinned,
        _PIP,
        _UNUSED,
        _RECIPE,
        *python,
    )


def build(settings: Settings) -> Path:
    """Return the directory with ``salt-minion.tar`` and ``salt-master.tar``."""
    place = settings.cache / "salt" / f"{settings.salt_version}-{key(settings)}"
    return cached(
        place,
        f"installing Salt {settings.salt_version} from PyPI",
        lambda into: _make(settings, into),
    )


def _make(settings: Settings, into: Path) -> None:
    with chroot.build_root(settings, f"salt-{settings.salt_version}") as system:
        python = salt_python.install(system, settings.salt_version, f"/{_HOME}/python")
        system.run(python, "-m", "venv", f"/{_HOME}", timeout=300)

        _pip_install(system, settings, f"salt=={settings.salt_version}")
        minion_files = _list_files(system, with_pip=False)
        _compile(system, minion_files)
        # List the files again to include the new bytecode.
        tarball.write(into / "salt-minion.tar", _list_files(system, with_pip=False))

        _pip_install(system, settings, f"kubernetes=={KUBERNETES_CLIENT_VERSION}")
        _compile(system, _list_files(system, with_pip=True) - minion_files)
        tarball.write(into / "salt-master.tar", _list_files(system, with_pip=True))
        (into / "freeze.txt").write_text(system.run(f"/{_HOME}/bin/pip", "freeze"))


def _pip_install(system: chroot.Chroot, settings: Settings, requirement: str) -> None:
    # pip's bytecode is validated by timestamps, which our archives do not keep.
    pip = [f"/{_HOME}/bin/pip", "install", "--quiet", "--no-compile"]
    if settings.constraints.exists():
        (system.root / "constraints.txt").write_text(settings.constraints.read_text())
        pip += ["--constraint", "/constraints.txt"]
    with downloading(requirement, PYPI):
        system.run(*pip, requirement, timeout=1800)


def _list_files(system: chroot.Chroot, *, with_pip: bool) -> set[tarball.Entry]:
    """Return the files of the environment that belong in an archive."""
    return set(tarball.tree(system.root / _HOME, _HOME, lambda path: _is_needed(path, with_pip)))


def _compile(system: chroot.Chroot, files: set[tarball.Entry]) -> None:
    """Compile the Python sources among the files, so that no host has to.

    The files never change, so Python need not check them: a start then reads half as much.
    """
    sources = sorted(f"/{file.name}\n" for file in files if file.name.endswith(".py"))
    (system.root / "sources.txt").write_text("".join(sources))
    compileall = [f"/{_HOME}/bin/python", "-m", "compileall", "-q", "-f", "-i", "/sources.txt"]
    compileall.append("--invalidation-mode=unchecked-hash")
    # Salt contains files for other Python versions that do not compile: pack their source alone.
    system.run("sh", "-c", '"$@" || true', "sh", *compileall, timeout=1800)


def _is_needed(path: str, with_pip: bool) -> bool:
    """Return whether a node needs this file.

    It needs no tests, no headers and no wheels, which only serve to make other environments.
    """
    below = path.partition("site-packages/")[2]
    if (below + "/").startswith(_UNUSED if with_pip else (*_UNUSED, *_PIP)):
        return False
    parts = path.split("/")
    is_test = not {"tests", "test"}.isdisjoint(parts[:-1])
    return not (
        is_test or path.startswith(("include/", "share/")) or path.endswith((".whl", ".pyi", ".c"))
    )
