"""Build a variant of the Salt master's image in which this project is installed from a wheel.

The project is an additional layer on top of the regular image.
"""

from __future__ import annotations

import shutil
from pathlib import Path

from metalk8s_lab.builders import chroot, images, tarball
from metalk8s_lab.builders.cache import digest, file_digest, get_or_build
from metalk8s_lab.command import run
from metalk8s_lab.settings import LAB_DIR, Settings

REFERENCE = "docker.io/metalk8s/salt-master:wheel"
ARCHIVE = "salt-master.tar"
SOURCES = ("salt", "setup.cfg", "pyproject.toml")
_REPOSITORY = LAB_DIR.parent
_PIP = ("/opt/salt/bin/pip", "--quiet", "--no-cache-dir", "--disable-pip-version-check")
_OFFLINE = ("--no-index", "--no-deps")


def build(settings: Settings, artifacts: Path) -> Path:
    """Return the directory with a Salt master image that has this project installed as a wheel.

    The wheel is built from the current working tree, unless the image is cached. ``artifacts`` is
    the directory that contains the regular image.
    """
    path = settings.cache / "wheel" / compute_cache_key(artifacts)
    return get_or_build(
        path,
        "building the Salt master's image with the wheel",
        lambda output: _build_image(settings, artifacts, output),
    )


def compute_cache_key(artifacts: Path) -> str:
    """Return a digest of the base image, the project's sources and the code that packs them."""
    source_digests = {}
    for name in SOURCES:
        source = _REPOSITORY / name
        paths = [source] if source.is_file() else list(source.rglob("*"))
        for path in paths:
            if _is_source_file(path):
                source_digests[str(path.relative_to(_REPOSITORY))] = file_digest(path)
    builders = Path(__file__).parent
    builder_digests = [file_digest(builders / name) for name in ("images.py", "wheel_image.py")]
    return digest(artifacts.name, builder_digests, source_digests)


def _is_source_file(path: Path) -> bool:
    return path.is_file() and "__pycache__" not in path.parts


def _build_image(settings: Settings, artifacts: Path, output: Path) -> None:
    with chroot.create_temporary(settings, "wheel") as system:
        run(["tar", "-C", system.root, "-xf", artifacts / "salt-master.tar"], timeout=300)
        for name in SOURCES:
            source = _REPOSITORY / name
            target = system.root / "src" / name
            target.parent.mkdir(exist_ok=True)
            if source.is_dir():
                shutil.copytree(source, target, ignore=shutil.ignore_patterns("__pycache__"))
            else:
                shutil.copy(source, target)
        system.run(
            *_PIP,
            "wheel",
            *_OFFLINE,
            "--no-build-isolation",
            "--wheel-dir=/wheel",
            "/src",
            timeout=300,
        )
        [wheel] = (system.root / "wheel").glob("*.whl")
        system.run(*_PIP, "install", *_OFFLINE, "--no-compile", f"/wheel/{wheel.name}", timeout=300)
        [site_packages] = (system.root / "opt/salt/lib").glob("python3*/site-packages")
        package_directory = f"/{site_packages.relative_to(system.root)}/metalk8s_expand"
        compileall = ("-m", "compileall", "-q", "--invalidation-mode", "unchecked-hash")
        system.run("/opt/salt/bin/python", *compileall, package_directory, timeout=300)
        prefix = f"{site_packages.relative_to(system.root)}"
        entries = list(
            tarball.walk_tree(
                site_packages, prefix, lambda path: path.startswith("metalk8s_expand")
            )
        )
        images.extend(artifacts / "images" / ARCHIVE, REFERENCE, entries, output / ARCHIVE)
