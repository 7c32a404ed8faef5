"""Write container images without a container engine.

An image is a docker-archive with one uncompressed layer. The same input gives the same bytes.
"""

from __future__ import annotations

import hashlib
import json
import platform
import tempfile
from collections.abc import Sequence
from dataclasses import dataclass, replace
from pathlib import Path

from metalk8s_lab.builders import conda, debs, salt_image, tarball
from metalk8s_lab.builders.cache import file_digest
from metalk8s_lab.builders.tarball import Entry
from metalk8s_lab.command import run
from metalk8s_lab.settings import KUBERNETES_VERSION

_ARCHITECTURES = {"x86_64": "amd64", "aarch64": "arm64"}
_PATH = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin:/opt/bin:/opt/salt/bin"
_BASE = (
    Entry(
        "etc/passwd",
        0o644,
        content=(
            b"root:x:0:0:root:/root:/bin/sh\nnobody:x:65534:65534:nobody:/nonexistent:/bin/false\n"
        ),
    ),
    Entry("etc/group", 0o644, content=b"root:x:0:\nnogroup:x:65534:\n"),
    Entry("etc/nsswitch.conf", 0o644, content=b"hosts: files dns\n"),
    Entry("tmp", 0o1777),
    Entry("root", 0o700),
    Entry("run"),
)
# Debian's has the proxy for TCP as a module of its own, and a user that the image does not know.
_NGINX = (
    "/usr/sbin/nginx",
    "-g",
    f"load_module {debs.NGINX_STREAM}; user nobody nogroup; daemon off;",
)
_IPTABLES = [
    f"{family}{suffix}"
    for family in ("iptables", "ip6tables")
    for suffix in ("", "-save", "-restore")
]


@dataclass(frozen=True)
class Image:
    """An image: the name of its file, its reference, its entrypoint and its files."""

    name: str
    reference: str
    entrypoint: tuple[str, ...]
    entries: tuple[Entry, ...]


def salt_master_image(files: Sequence[Entry]) -> Image:
    """Return the image of the Salt master."""
    return _image("salt-master", salt_image.REFERENCE, "/opt/salt/bin/salt-master", list(files))


def cluster_images(programs: dict[str, Path], debian: Path) -> list[Image]:
    """Return all other images of the lab, which contain the built programs and Debian's files."""
    tools = _merged_usr(debian / "image")
    # The programs from conda-forge need it, and so may any from KUBERNETES_BINARIES.
    libc = _merged_usr(debian / "libc")
    kube = [
        _kube(name, programs, libc)
        for name in ("kube-apiserver", "kube-controller-manager", "kube-scheduler")
    ]
    iptables = [Entry(f"usr/sbin/{name}", link="xtables-nft-multi") for name in _IPTABLES]
    etcd = [
        _program(f"usr/local/bin/{name}", programs[name]) for name in ("etcd", "etcdctl", "etcdutl")
    ]
    return [
        _image(
            "pause",
            "registry.k8s.io/pause:3.10.1",
            "/pause",
            [_program("pause", programs["pause"]), *libc],
        ),
        _image("etcd", "registry.k8s.io/etcd:3.6.5-0", "/usr/local/bin/etcd", [*etcd, *libc]),
        *kube,
        _kube("kube-proxy", programs, tools),
        _image(
            "coredns",
            f"registry.k8s.io/coredns/coredns:v{conda.COREDNS_VERSION}",
            "/coredns",
            [_program("coredns", programs["coredns"]), *libc],
        ),
        _image(
            "flannel",
            "docker.io/flannel/flannel:v0.26.7",
            "/opt/bin/flanneld",
            [_program("opt/bin/flanneld", programs["flanneld"]), *tools, *iptables],
        ),
        _nginx(debian),
        _image("busybox", "docker.io/library/busybox:1.37", "/bin/sh", _busybox(debian)),
    ]


def _image(name: str, reference: str, entrypoint: str, entries: list[Entry]) -> Image:
    return Image(name, reference, (entrypoint,), (*_BASE, *entries))


def _kube(name: str, programs: dict[str, Path], system_files: list[Entry]) -> Image:
    path = f"usr/local/bin/{name}"
    entries = [_program(path, programs[name]), *system_files]
    return _image(name, f"registry.k8s.io/{name}:{KUBERNETES_VERSION}", f"/{path}", entries)


def _nginx(debian: Path) -> Image:
    """Return the image of MetalK8s's API proxy. Like Alpine, it has busybox without ``httpd``."""
    places = [Entry(name) for name in ("var/log/nginx", "var/lib/nginx")]
    applets = ("sh", "cat", "mkdir", "seq", "sleep", "wget")
    tools = [
        _program("usr/bin/busybox", debian / "busybox"),
        *(Entry(f"usr/bin/{name}", link="busybox") for name in applets),
    ]
    entries = (*_BASE, *places, *_merged_usr(debian / "nginx"), *tools)
    return Image("nginx", "docker.io/library/nginx:1.26", _NGINX, entries)


def _program(path: str, source: Path) -> Entry:
    return Entry(path, 0o755, source=source)


def _merged_usr(directory: Path) -> list[Entry]:
    """Return programs with their libraries, and the links that lead to the dynamic linker."""
    links = [Entry(name, link=f"usr/{name}") for name in ("bin", "sbin", "lib", "lib64")]
    return [
        *(replace(entry, name=entry.name.lstrip("/")) for entry in tarball.tree(directory, "")),
        *links,
    ]


def _busybox(debian: Path) -> list[Entry]:
    applets = [name for name in (debian / "applets").read_text().split() if name != "busybox"]
    return [
        _program("bin/busybox", debian / "busybox"),
        *(Entry(f"bin/{name}", link="busybox") for name in applets),
    ]


def write(image: Image, target: Path) -> None:
    """Write an image as an archive for ``ctr images import`` and ``docker load``."""
    with tempfile.TemporaryDirectory(dir=target.parent) as scratch:
        layer = Path(scratch) / "layer.tar"
        tarball.write(layer, image.entries)
        digest = file_digest(layer)
        config = json.dumps(_config(image, digest), sort_keys=True).encode()
        config_name = f"{hashlib.sha256(config).hexdigest()}.json"
        layer_name = f"{digest}/layer.tar"
        manifest = [{"Config": config_name, "RepoTags": [image.reference], "Layers": [layer_name]}]
        entries = [
            Entry(config_name, 0o644, content=config),
            Entry(layer_name, 0o644, source=layer),
            Entry("manifest.json", 0o644, content=json.dumps(manifest).encode()),
        ]
        tarball.write(target, entries)


def extend(base: Path, reference: str, entries: Sequence[Entry], target: Path) -> None:
    """Write an archive as ``write`` does: the image in ``base`` with an additional layer."""
    with tempfile.TemporaryDirectory(dir=target.parent) as scratch:
        run(["tar", "-C", scratch, "-xf", base], timeout=300)
        [manifest] = json.loads((Path(scratch) / "manifest.json").read_text())
        config = json.loads((Path(scratch) / manifest["Config"]).read_text())
        layer = Path(scratch) / "layer.tar"
        tarball.write(layer, entries)
        added = file_digest(layer)
        config["rootfs"]["diff_ids"].append(f"sha256:{added}")
        config["history"] *= 2
        text = json.dumps(config, sort_keys=True).encode()
        name = f"{hashlib.sha256(text).hexdigest()}.json"
        layers = [*manifest["Layers"], f"{added}/layer.tar"]
        described = [{"Config": name, "RepoTags": [reference], "Layers": layers}]
        old = [Entry(path, 0o644, source=Path(scratch) / path) for path in manifest["Layers"]]
        new = [Entry(layers[-1], 0o644, source=layer), Entry(name, 0o644, content=text)]
        tarball.write(
            target,
            [*old, *new, Entry("manifest.json", 0o644, content=json.dumps(described).encode())],
        )


def _config(image: Image, layer_digest: str) -> dict[str, object]:
    machine = platform.machine()
    return {
        "architecture": _ARCHITECTURES.get(machine, machine),
        "os": "linux",
        "config": {
            "Env": [f"PATH={_PATH}"],
            "Entrypoint": list(image.entrypoint),
            "WorkingDir": "/",
        },
        "rootfs": {"type": "layers", "diff_ids": [f"sha256:{layer_digest}"]},
        "history": [{"created_by": "metalk8s-expand lab"}],
    }
