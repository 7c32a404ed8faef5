"""Pack the "artifacts": the tar archives of programs and the images that the hosts install.

They go into one directory together with their checksums. Any HTTP server can serve that directory.
"""

from __future__ import annotations

import json
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import TypedDict

from metalk8s_lab.builders import binaries, debs, images, rootfs, salt_env, salt_image, tarball
from metalk8s_lab.builders.cache import digest, file_digest, get_or_build
from metalk8s_lab.builders.tarball import Entry
from metalk8s_lab.parallel import run_all
from metalk8s_lab.settings import Settings

# The source code of these modules is part of the cache key.
_PACKING_SOURCES = ("artifacts.py", "images.py", "salt_image.py", "tarball.py")
_MASTER_IMAGE = "images/salt-master.tar"
_CLIENT_PROGRAMS = ("kubectl", "etcdctl", "crictl")


class Artifact(TypedDict, total=False):
    """The checksum and size of one archive that the hosts install, as listed in artifacts.json."""

    sha256: str
    # The size in bytes.
    size: int
    # The image reference. Only container images have this key.
    image: str


def get_cache_path(settings: Settings) -> Path:
    """Return the cache directory for the hosts' archives and images. It may not exist yet."""
    sources = _hash_sources()
    key = digest(
        rootfs.compute_cache_key(),
        salt_env.compute_cache_key(settings),
        debs.compute_cache_key(),
        binaries.compute_cache_key(settings),
        sources,
    )
    return settings.cache / "artifacts" / key


def build(settings: Settings) -> Path:
    """Return the directory with the archives and images for the hosts, building it if needed."""
    path = get_cache_path(settings)
    if path.exists():
        return path
    # Downloads and package installation overlap with compilation. Each step caches its result.
    run_all(lambda: binaries.collect(settings), lambda: _install_packages(settings))
    return get_or_build(path, "packing the artifacts", lambda output: _pack(settings, output))


def _hash_sources() -> list[str]:
    return [file_digest(Path(__file__).parent / name) for name in _PACKING_SOURCES]


def _install_packages(settings: Settings) -> None:
    """Build the hosts' base system, then the Salt master's image and the programs from Debian.

    The latter two are made by installing packages in temporary copies of the base system.
    """
    rootfs.build(settings)
    run_all(lambda: _build_master_image(settings), lambda: debs.build(settings))


def _build_master_image(settings: Settings) -> Path:
    """Return the archive with the Salt master's image; build it if it is not in the cache."""
    salt = salt_env.build(settings)
    key = digest(rootfs.compute_cache_key(), salt_env.compute_cache_key(settings), _hash_sources())

    def write_image(output: Path) -> None:
        with salt_image.collect_entries(settings, salt / "salt-master.tar") as files:
            images.write(images.define_salt_master_image(files), output / "image.tar")

    directory = settings.cache / "salt" / f"image-{key}"
    return get_or_build(directory, "packing the Salt master's image", write_image) / "image.tar"


def _pack(settings: Settings, output: Path) -> None:
    """Write the archives and images for the hosts, and their index, to ``output``."""
    programs = binaries.collect(settings)
    debian = debs.build(settings)
    salt = salt_env.build(settings)
    for name in ("salt-minion.tar", "salt-master.tar"):
        (output / name).hardlink_to(salt / name)
    node_entries = [
        Entry(entry.name.lstrip("/"), 0o755, entry.source)
        for entry in tarball.walk_tree(debian / "node", "")
    ]
    node_entries += [
        _make_program_entry("usr/local/bin/kubelet", programs["kubelet"]),
        _make_program_entry("opt/cni/bin/flannel", programs["flannel"]),
    ]
    tarball.write(output / "node.tar", node_entries)
    tarball.write(
        output / "client.tar",
        [_make_program_entry(f"usr/local/bin/{name}", programs[name]) for name in _CLIENT_PROGRAMS],
    )
    (output / "images").mkdir()
    (output / _MASTER_IMAGE).hardlink_to(_build_master_image(settings))
    images_by_path = {
        f"images/{image.name}.tar": image
        for image in images.define_cluster_images(programs, debian)
    }
    targets = [output / path for path in images_by_path]
    with ThreadPoolExecutor(max_workers=2) as pool:
        list(pool.map(images.write, images_by_path.values(), targets))
    references = {path: image.reference for path, image in images_by_path.items()}
    _write_index(output, {**references, _MASTER_IMAGE: salt_image.REFERENCE})


def _make_program_entry(path: str, source: Path) -> Entry:
    return Entry(path, 0o755, source=source)


def _write_index(directory: Path, references: dict[str, str]) -> None:
    """Write artifacts.json, and SHA256SUMS for ``sha256sum --check``."""
    index: dict[str, Artifact] = {}
    for path in sorted(directory.rglob("*.tar")):
        name = str(path.relative_to(directory))
        index[name] = {"sha256": file_digest(path), "size": path.stat().st_size}
        if name in references:
            index[name]["image"] = references[name]
    (directory / "artifacts.json").write_text(json.dumps(index, indent=2, sort_keys=True) + "\n")
    lines = [f"{index[name]['sha256']}  {name}\n" for name in sorted(index)]
    (directory / "SHA256SUMS").write_text("".join(lines))


def read_index(directory: Path) -> dict[str, Artifact]:
    """Return the descriptions of the artifacts in ``directory``, keyed by relative path."""
    index: dict[str, Artifact] = json.loads((directory / "artifacts.json").read_text())
    return index
