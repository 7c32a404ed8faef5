"""Pack all artifacts of the hosts with their checksums into a directory.

Any HTTP server can serve the directory.
"""

from __future__ import annotations

import json
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from metalk8s_lab.builders import binaries, debs, images, rootfs, salt_env, salt_image, tarball
from metalk8s_lab.builders.cache import cached, digest, file_digest
from metalk8s_lab.builders.tarball import Entry
from metalk8s_lab.parallel import run_all
from metalk8s_lab.settings import Settings

_SOURCES = ("artifacts.py", "images.py", "salt_image.py", "tarball.py")
_MASTER_IMAGE = "images/salt-master.tar"
_CLIENTS = ("kubectl", "etcdctl", "crictl")


def cache_path(settings: Settings) -> Path:
    """Return the directory of the artifacts, which exists only once they are built."""
    sources = _hash_sources()
    key = digest(rootfs.key(), salt_env.key(settings), debs.key(), binaries.key(settings), sources)
    return settings.cache / "artifacts" / key


def build(settings: Settings) -> Path:
    """Return the directory with all artifacts; build it if it is not in the cache."""
    place = cache_path(settings)
    if place.exists():
        return place
    # Downloads and package installation overlap with compilation. Each step caches its result.
    run_all(lambda: binaries.collect(settings), lambda: _install_packages(settings))
    return cached(place, "packing the artifacts", lambda into: _pack(settings, into))


def _hash_sources() -> list[str]:
    return [file_digest(Path(__file__).parent / name) for name in _SOURCES]


def _install_packages(settings: Settings) -> None:
    """Build the hosts' system, and then the parts that are installed in copies of it."""
    rootfs.build(settings)
    run_all(lambda: _build_master_image(settings), lambda: debs.build(settings))


def _build_master_image(settings: Settings) -> Path:
    """Return the archive with the Salt master's image; build it if it is not in the cache."""
    salt = salt_env.build(settings)
    key = digest(rootfs.key(), salt_env.key(settings), _hash_sources())

    def write_image(into: Path) -> None:
        with salt_image.entries(settings, salt / "salt-master.tar") as files:
            images.write(images.salt_master_image(files), into / "image.tar")

    directory = settings.cache / "salt" / f"image-{key}"
    return cached(directory, "packing the Salt master's image", write_image) / "image.tar"


def _pack(settings: Settings, into: Path) -> None:
    programs = binaries.collect(settings)
    debian = debs.build(settings)
    salt = salt_env.build(settings)
    for name in ("salt-minion.tar", "salt-master.tar"):
        (into / name).hardlink_to(salt / name)
    node = [
        Entry(entry.name.lstrip("/"), 0o755, entry.source)
        for entry in tarball.tree(debian / "node", "")
    ]
    node += [
        _program("usr/local/bin/kubelet", programs["kubelet"]),
        _program("opt/cni/bin/flannel", programs["flannel"]),
    ]
    tarball.write(into / "node.tar", node)
    tarball.write(
        into / "client.tar",
        [_program(f"usr/local/bin/{name}", programs[name]) for name in _CLIENTS],
    )
    (into / "images").mkdir()
    (into / _MASTER_IMAGE).hardlink_to(_build_master_image(settings))
    by_path = {
        f"images/{image.name}.tar": image for image in images.cluster_images(programs, debian)
    }
    with ThreadPoolExecutor(max_workers=2) as pool:
        list(pool.map(lambda item: images.write(item[1], into / item[0]), by_path.items()))
    references = {path: image.reference for path, image in by_path.items()}
    _describe(into, {**references, _MASTER_IMAGE: salt_image.REFERENCE})


def _program(path: str, source: Path) -> Entry:
    return Entry(path, 0o755, source=source)


def _describe(directory: Path, references: dict[str, str]) -> None:
    """Write checksums for ``sha256sum --check``, and JSON with sizes and image names too."""
    described: dict[str, dict[str, object]] = {}
    for path in sorted(path for path in directory.rglob("*.tar")):
        name = str(path.relative_to(directory))
        described[name] = {"sha256": file_digest(path), "size": path.stat().st_size}
        if name in references:
            described[name]["image"] = references[name]
    (directory / "artifacts.json").write_text(
        json.dumps(described, indent=2, sort_keys=True) + "\n"
    )
    sums = [f"{facts['sha256']}  {name}\n" for name, facts in sorted(described.items())]
    (directory / "SHA256SUMS").write_text("".join(sums))
