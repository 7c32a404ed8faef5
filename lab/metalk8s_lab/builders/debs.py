"""Extract programs from Debian packages.

Nodes need the container runtime, the CNI plugins and HAProxy. Images need nginx and a few tools.
"""

from __future__ import annotations

import shutil
from pathlib import Path

from metalk8s_lab.builders import chroot, rootfs
from metalk8s_lab.builders.cache import digest, get_or_build
from metalk8s_lab.settings import Settings

_PACKAGES = (
    "containerd", "runc", "containernetworking-plugins", "haproxy", "busybox-static", "nginx",
    "libnginx-mod-stream", "netbase",
)  # fmt: skip
# Maps the path of each program in Debian to its path on a node.
NODE_PROGRAMS = {
    "/usr/bin/containerd": "usr/local/bin/containerd",
    "/usr/bin/containerd-shim-runc-v2": "usr/local/bin/containerd-shim-runc-v2",
    "/usr/bin/ctr": "usr/local/bin/ctr",
    "/usr/sbin/runc": "usr/local/bin/runc",
    "/usr/sbin/haproxy": "usr/local/bin/haproxy",
    **{
        f"/usr/lib/cni/{name}": f"opt/cni/bin/{name}"
        for name in ("bridge", "host-local", "loopback", "portmap")
    },
}
NGINX_STREAM = "/usr/lib/nginx/modules/ngx_stream_module.so"
# Maps each output directory to the programs that are copied there with their libraries.
_IMAGE_PROGRAMS = {
    # Tools from the hosts' base system that some container images need too.
    "image": ("/usr/sbin/nft", "/usr/sbin/xtables-nft-multi"),
    "nginx": ("/usr/sbin/nginx", NGINX_STREAM),
}
# Without this file, nft lists "6" where kube-proxy has written "tcp". kube-proxy then takes the
# entries of all Services for leftovers, and deletes them in its next full sync.
_PROTOCOLS = "etc/protocols"
# What a dynamically linked Go program needs, such as the Kubernetes programs of conda-forge.
# iptables loads libm as soon as a Service has two endpoints.
_C_LIBRARIES = ("libc.so.6", "libdl.so.2", "libm.so.6", "libpthread.so.0", "libresolv.so.2")
BUSYBOX = "busybox"
# Increase this to invalidate the cache when a change to the code below changes its output.
_RECIPE_VERSION = 2


def compute_cache_key() -> str:
    """Return a digest of everything that determines the extracted files."""
    return digest(
        rootfs.compute_cache_key(),
        _PACKAGES,
        NODE_PROGRAMS,
        _IMAGE_PROGRAMS,
        _C_LIBRARIES,
        _RECIPE_VERSION,
    )


def build(settings: Settings) -> Path:
    """Return a directory with programs from Debian packages, building it if it is not cached.

    It contains four directory trees to unpack at /: ``node`` (the container runtime, CNI plugins
    and HAProxy), ``image`` (nftables and iptables for container images), ``nginx`` and ``libc``. It
    also has the program ``busybox``, and the file ``applets``, which lists busybox's commands.
    """
    return get_or_build(
        settings.cache / "debs" / compute_cache_key(),
        "installing containerd and other node programs from Debian",
        lambda output: _extract_programs(settings, output),
    )


def _extract_programs(settings: Settings, output: Path) -> None:
    with chroot.create_temporary(settings, "debs") as system:
        system.install(*_PACKAGES)
        for source, target in NODE_PROGRAMS.items():
            _copy(system, source, output / "node" / target)
            for library in system.list_libraries(source):
                if not (system.system / library.lstrip("/")).exists():
                    _copy(system, library, output / "node/usr/local/lib" / Path(library).name)
        for directory, programs in _IMAGE_PROGRAMS.items():
            for program in programs:
                for path in [program, *system.list_libraries(program)]:
                    _copy(system, path, output / directory / _normalize_usr_path(path))
        for directory in ("libc", "image"):
            _copy_c_libraries(system, output / directory)
        plugins = next(system.root.glob("usr/lib/*/xtables"))
        shutil.copytree(plugins, output / "image" / plugins.relative_to(system.root))
        _copy(system, _PROTOCOLS, output / "image" / _PROTOCOLS)
        _copy(system, "/usr/bin/busybox", output / BUSYBOX)
        (output / "applets").write_text(system.run("busybox", "--list"))


def _copy_c_libraries(system: chroot.Chroot, target: Path) -> None:
    """Copy the C libraries and the dynamic loader, which is a dependency of each."""
    for name in _C_LIBRARIES:
        library = next(system.root.glob(f"usr/lib/*/{name}"))
        path = f"/{library.relative_to(system.root)}"
        for dependency in [path, *system.list_libraries(path)]:
            _copy(system, dependency, target / _normalize_usr_path(dependency))


def _copy(system: chroot.Chroot, path: str, target: Path) -> None:
    target.parent.mkdir(parents=True, exist_ok=True)
    shutil.copy(system.root / path.lstrip("/"), target)


def _normalize_usr_path(path: str) -> str:
    """Return the relative path with merged-/usr links resolved: /lib64/x becomes usr/lib64/x."""
    return path.lstrip("/") if path.startswith("/usr/") else f"usr{path}"
