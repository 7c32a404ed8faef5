"""Pack Salt 3002 and conda-forge's Python 3.6 at /opt/salt, for the imitation of MetalK8s 133.

The lab's roles need this project's library and Salt's ``x509_v2``, which do not run there. So the
archive also contains the lab's usual environment of Salt 3006, in a subdirectory.
"""

from __future__ import annotations

import os
import shutil
from pathlib import Path

from metalk8s_lab.builders import chroot, conda, tarball
from metalk8s_lab.builders.cache import file_digest
from metalk8s_lab.command import run
from metalk8s_lab.parallel import for_each
from metalk8s_lab.registries import PYPI, explain_download_errors
from metalk8s_lab.settings import LAB_DIR, Settings

_PREFIX = "opt/salt"
SALT_3006_PREFIX = f"/{_PREFIX}/salt-3006"
_PYTHON = f"/{_PREFIX}/bin/python3.6"
_LIBRARY = f"{_PREFIX}/lib/python3.6"
CONDA_PINS = LAB_DIR / "salt" / "python-3.6.txt"
# Increase this to invalidate the cache when a change to the code below changes its output.
_RECIPE_VERSION = 2
_UNUSED_DIRECTORIES = {"test", "tests", "idlelib", "tkinter", "ensurepip", "pip"}


def list_cache_inputs(settings: Settings) -> list[object]:
    """Return the values that determine the archives, apart from the environment of Salt 3006."""
    return [file_digest(CONDA_PINS), file_digest(settings.constraints), _RECIPE_VERSION]


def install_and_pack(settings: Settings, salt_3006_archive: Path, output: Path) -> None:
    """Write ``salt-minion.tar`` and ``salt-master.tar``, which are the same, to ``output``."""
    with chroot.create_temporary(settings, f"salt-{settings.salt_version}") as system:
        install_python(settings, system.root / _PREFIX)
        _install_salt(settings, system)
        _compile(system)
        _add_salt_3006(salt_3006_archive, system.root)
        entries = tarball.walk_tree(system.root / _PREFIX, _PREFIX, _is_needed)
        tarball.write(output / "salt-minion.tar", entries)
    (output / "salt-master.tar").hardlink_to(output / "salt-minion.tar")


def install_python(settings: Settings, prefix: Path) -> None:
    lines = CONDA_PINS.read_text().splitlines()
    pins = [line.split() for line in lines if not line.startswith("#")]
    for_each(lambda pin: conda.fetch_package(settings, *pin), pins)
    for path, sha256 in pins:
        package = conda.fetch_package(settings, path, sha256)
        # A package for any Python, such as pip, leaves it to conda to move its files.
        target = prefix / "lib/python3.6" if path.startswith("noarch/") else prefix
        skip_metadata = shutil.ignore_patterns("info")
        shutil.copytree(package, target, symlinks=True, ignore=skip_metadata, dirs_exist_ok=True)
    prefix.chmod(0o755)


def _install_salt(settings: Settings, system: chroot.Chroot) -> None:
    shutil.copyfile(settings.constraints, system.root / "requirements.txt")
    pip = [_PYTHON, "-B", "-m", "pip", "install", "--quiet", "--no-compile", "--no-deps"]
    with explain_download_errors(f"salt=={settings.salt_version}", PYPI):
        system.run(*pip, "--requirement=/requirements.txt", timeout=1800)
    # MetalK8s's psutil comes from an RPM, and no other version of Python imports it.
    for module in list((system.root / _LIBRARY).glob("site-packages/psutil/*.abi3.so")):
        module.rename(str(module).replace(".abi3.", ".cpython-36m-x86_64-linux-gnu."))


def _compile(system: chroot.Chroot) -> None:
    """Compile the Python files to bytecode that stays valid on the hosts.

    Python 3.6 validates bytecode by the time of its source, which is 0 in our archives.
    """
    library = system.root / _LIBRARY
    for directory in list(library.rglob("__pycache__")):
        shutil.rmtree(directory)
    for source in library.rglob("*.py"):
        os.utime(source, (0, 0))
    unused = f"/({'|'.join(sorted(_UNUSED_DIRECTORIES))})/"
    compileall = [_PYTHON, "-m", "compileall", "-qq", "-x", unused, f"/{_LIBRARY}"]
    # Some packages contain files for other Python versions: pack their source alone.
    system.run("sh", "-c", '"$@" || true', "sh", *compileall, timeout=1800)


def _add_salt_3006(archive: Path, root: Path) -> None:
    """Unpack the virtualenv of Salt 3006, which was made for /opt/salt, at its other path."""
    venv = root / SALT_3006_PREFIX.lstrip("/")
    venv.mkdir()
    run(["tar", "-C", venv, "--strip-components=2", "-xf", archive], timeout=300)
    for path in [venv / "pyvenv.cfg", *(venv / "bin").iterdir()]:
        if path.is_symlink():
            target = os.readlink(path).replace(f"/{_PREFIX}", SALT_3006_PREFIX)
            path.unlink()
            path.symlink_to(target)
        elif path.is_file():
            text = path.read_bytes()
            path.write_bytes(text.replace(f"/{_PREFIX}".encode(), SALT_3006_PREFIX.encode()))


def _is_needed(path: str) -> bool:
    """Return whether a path, relative to /opt/salt, belongs in the archive."""
    top, *below = path.split("/")
    if top == "bin" and below:
        return below[0].startswith(("python", "salt"))
    if top == "lib":
        return not path.endswith(".a") and _UNUSED_DIRECTORIES.isdisjoint(below)
    return top in ("bin", Path(SALT_3006_PREFIX).name)
