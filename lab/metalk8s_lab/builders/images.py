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
_BASE_ENTRIES = (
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
# Debian's nginx has the TCP proxy in a separate module, and its default user is not in the image.
_NGINX_ENTRYPOINT = (
    "/usr/sbin/nginx",
    "-g",
    f"load_module {debs.NGINX_STREAM}; user nobody nogroup; daemon off;",
)
_IPTABLES_COMMANDS = [
    f"{family}{suffix}"
    for family in ("iptables", "ip6tables")
    for suffix in ("", "-save", "-restore")
]


@dataclass(frozen=True)
class Image:
    """The definition of a container image."""

    # The name of its archive, without ".tar".
    name: str
    # The repository and tag by which Pods refer to it.
    reference: str
    entrypoint: tuple[str, ...]
    # The files of its only layer.
    entries: tuple[Entry, ...]


def define_salt_master_image(files: Sequence[Entry]) -> Image:
    """Return the image of the Salt master."""
    return _define_image(
        "salt-master", salt_image.REFERENCE, "/opt/salt/bin/salt-master", list(files)
    )


def define_cluster_images(programs: dict[str, Path], debian: Path) -> list[Image]:
    """Return the definitions of all container images except the Salt master's.

    ``programs`` maps the name of each executable, such as ``etcd``, to its path. ``debian`` is the
    directory of files that ``debs.build`` extracted from Debian packages.
    """
    tools = _list_merged_usr_entries(debian / "image")
    # The programs from conda-forge need libc, and so may any from KUBERNETES_BINARIES.
    libc = _list_merged_usr_entries(debian / "libc")
    kube = [
        _define_kubernetes_image(name, programs, libc)
        for name in ("kube-apiserver", "kube-controller-manager", "kube-scheduler")
    ]
    iptables = [Entry(f"usr/sbin/{name}", link="xtables-nft-multi") for name in _IPTABLES_COMMANDS]
    etcd = [
        _make_program_entry(f"usr/local/bin/{name}", programs[name])
        for name in ("etcd", "etcdctl", "etcdutl")
    ]
    return [
        _define_image(
            "pause",
            "registry.k8s.io/pause:3.10.1",
            "/pause",
            [_make_program_entry("pause", programs["pause"]), *libc],
        ),
        _define_image(
            "etcd", "registry.k8s.io/etcd:3.6.5-0", "/usr/local/bin/etcd", [*etcd, *libc]
        ),
        *kube,
        _define_kubernetes_image("kube-proxy", programs, [*tools, *iptables]),
        _define_image(
            "coredns",
            f"registry.k8s.io/coredns/coredns:v{conda.COREDNS_VERSION}",
            "/coredns",
            [_make_program_entry("coredns", programs["coredns"]), *libc],
        ),
        _define_image(
            "flannel",
            "docker.io/flannel/flannel:v0.26.7",
            "/opt/bin/flanneld",
            [_make_program_entry("opt/bin/flanneld", programs["flanneld"]), *tools, *iptables],
        ),
        _define_nginx_image(debian),
        _define_image(
            "busybox", "docker.io/library/busybox:1.37", "/bin/sh", _list_busybox_entries(debian)
        ),
    ]


def _define_image(name: str, reference: str, entrypoint: str, entries: list[Entry]) -> Image:
    return Image(name, reference, (entrypoint,), (*_BASE_ENTRIES, *entries))


def _define_kubernetes_image(
    name: str, programs: dict[str, Path], system_files: list[Entry]
) -> Image:
    path = f"usr/local/bin/{name}"
    entries = [_make_program_entry(path, programs[name]), *system_files]
    return _define_image(name, f"registry.k8s.io/{name}:{KUBERNETES_VERSION}", f"/{path}", entries)


def _define_nginx_image(debian: Path) -> Image:
    """Return the nginx image, which MetalK8s runs on nodes as a proxy for the API servers.

    It includes a few busybox commands. As in the Alpine-based image, ``httpd`` is not among them.
    """
    directories = [Entry(name) for name in ("var/log/nginx", "var/lib/nginx")]
    applets = ("sh", "cat", "mkdir", "seq", "sleep", "wget")
    tools = [
        _make_program_entry("usr/bin/busybox", debian / "busybox"),
        *(Entry(f"usr/bin/{name}", link="busybox") for name in applets),
    ]
    entries = (*_BASE_ENTRIES, *directories, *_list_merged_usr_entries(debian / "nginx"), *tools)
    return Image("nginx", "docker.io/library/nginx:1.26", _NGINX_ENTRYPOINT, entries)


def _make_program_entry(path: str, source: Path) -> Entry:
    return Entry(path, 0o755, source=source)


def _list_merged_usr_entries(directory: Path) -> list[Entry]:
    """Return archive entries for a directory's files, plus symlinks such as ``lib -> usr/lib``.

    Programs need those symlinks to find the dynamic linker, which is stored below /usr.
    """
    links = [Entry(name, link=f"usr/{name}") for name in ("bin", "sbin", "lib", "lib64")]
    return [
        *(
            replace(entry, name=entry.name.lstrip("/"))
            for entry in tarball.walk_tree(directory, "")
        ),
        *links,
    ]


def _list_busybox_entries(debian: Path) -> list[Entry]:
    applets = [name for name in (debian / "applets").read_text().split() if name != "busybox"]
    return [
        _make_program_entry("bin/busybox", debian / "busybox"),
        *(Entry(f"bin/{name}", link="busybox") for name in applets),
    ]


def write(image: Image, target: Path) -> None:
    """Write an image as an archive for ``ctr images import`` and ``docker load``."""
    with tempfile.TemporaryDirectory(dir=target.parent) as scratch:
        layer = Path(scratch) / "layer.tar"
        tarball.write(layer, image.entries)
        digest = file_digest(layer)
        config = json.dumps(_make_config(image, digest), sort_keys=True).encode()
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
    """Write a copy of the image archive ``base`` with a new reference and an additional layer."""
    with tempfile.TemporaryDirectory(dir=target.parent) as scratch_name:
        scratch = Path(scratch_name)
        run(["tar", "-C", scratch, "-xf", base], timeout=300)
        [base_manifest] = json.loads((scratch / "manifest.json").read_text())

        layer = scratch / "layer.tar"
        tarball.write(layer, entries)
        layer_digest = file_digest(layer)
        layer_name = f"{layer_digest}/layer.tar"

        config = json.loads((scratch / base_manifest["Config"]).read_text())
        config["rootfs"]["diff_ids"].append(f"sha256:{layer_digest}")
        # The history needs one entry per layer, and the base image has a single layer.
        config["history"] *= 2
        config_bytes = json.dumps(config, sort_keys=True).encode()
        config_name = f"{hashlib.sha256(config_bytes).hexdigest()}.json"

        base_layers = base_manifest["Layers"]
        manifest = [
            {"Config": config_name, "RepoTags": [reference], "Layers": [*base_layers, layer_name]}
        ]
        members = [
            *(Entry(name, 0o644, source=scratch / name) for name in base_layers),
            Entry(layer_name, 0o644, source=layer),
            Entry(config_name, 0o644, content=config_bytes),
            Entry("manifest.json", 0o644, content=json.dumps(manifest).encode()),
        ]
        tarball.write(target, members)


def _make_config(image: Image, layer_digest: str) -> dict[str, object]:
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
