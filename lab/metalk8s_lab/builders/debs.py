"""Collect programs from Debian packages.

They are the container runtime, the CNI plugins and the proxy of a node, and tools of the images.
"""

from __future__ import annotations

import shutil
from pathlib import Path

from metalk8s_lab.builders import chroot, rootfs
from metalk8s_lab.builders.cache import cached, digest
from metalk8s_lab.settings import Settings

_PACKAGES = (
    "containerd", "runc", "containernetworking-plugins", "haproxy", "busybox-static", "nginx",
    "libnginx-mod-stream",
)  # fmt: skip
# The path in a Debian system → the path on a node.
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
# The directory of the result → the programs in it, each with its libraries.
_IMAGE_PROGRAMS = {
    # Tools of the hosts' own system that some images need too.
    "image": ("/usr/sbin/nft", "/usr/sbin/xtables-nft-multi"),
    "nginx": ("/usr/sbin/nginx", NGINX_STREAM),
}
# What a dynamically linked Go program needs, such as the Kubernetes programs of conda-forge.
_C_LIBRARIES = ("libc.so.6", "libdl.so.2", "libpthread.so.0", "libresolv.so.2")
BUSYBOX = "busybox"
_RECIPE = 1  # raise it when a change of the steps below changes their result


def key() -> str:
    """Return a digest of the input of the files."""
    return digest(rootfs.key(), _PACKAGES, NODE_PROGRAMS, _IMAGE_PROGRAMS, _C_LIBRARIES, _RECIPE)


def build(settings: Settings) -> Path:
    """Return a directory with ``node/``, ``image/``, ``nginx/``, ``libc/`` and ``busybox``.

    The file ``applets`` lists busybox's commands. The content of the four directories belongs at /.
    """
    return cached(
        settings.cache / "debs" / key(),
        "installing containerd and other node programs from Debian",
        lambda into: _make(settings, into),
    )


def _make(settings: Settings, into: Path) -> None:
    with chroot.build_root(settings, "debs") as system:
        system.install(*_PACKAGES)
        for source, target in NODE_PROGRAMS.items():
            _copy(system, source, into / "node" / target)
            for library in system.libraries(source):
                if not (system.system / library.lstrip("/")).exists():
                    _copy(system, library, into / "node/usr/local/lib" / Path(library).name)
        for directory, programs in _IMAGE_PROGRAMS.items():
            for program in programs:
                for path in [program, *system.libraries(program)]:
                    _copy(system, path, into / directory / _merged(path))
        for directory in ("libc", "image"):
            _copy_c_libraries(system, into / directory)
        plugins = next(system.root.glob("usr/lib/*/xtables"))
        shutil.copytree(plugins, into / "image" / plugins.relative_to(system.root))
        _copy(system, "/usr/bin/busybox", into / BUSYBOX)
        (into / "applets").write_text(system.run("busybox", "--list"))


def _copy_c_libraries(system: chroot.Chroot, target: Path) -> None:
    """Copy the C libraries and the dynamic loader, which is a dependency of each."""
    for name in _C_LIBRARIES:
        library = next(system.root.glob(f"usr/lib/*/{name}"))
        path = f"/{library.relative_to(system.root)}"
        for dependency in [path, *system.libraries(path)]:
            _copy(system, dependency, target / _merged(dependency))


def _copy(system: chroot.Chroot, path: str, target: Path) -> None:
    target.parent.mkdir(parents=True, exist_ok=True)
    shutil.copy(system.root / path.lstrip("/"), target)


def _merged(path: str) -> str:
    """Return the path without the links of a merged /usr: /lib64/x is /usr/lib64/x."""
    return path.lstrip("/") if path.startswith("/usr/") else f"usr{path}"
