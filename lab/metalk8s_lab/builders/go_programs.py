"""Compile the Go programs, such as etcd, that cannot be downloaded in a suitable version.

The go.sum files below lab/binaries pin their sources.
"""

from __future__ import annotations

import json
import os
import re
import tempfile
from dataclasses import dataclass
from pathlib import Path

from metalk8s_lab.builders import golang
from metalk8s_lab.builders.cache import digest, file_digest, get_or_build
from metalk8s_lab.command import run
from metalk8s_lab.registries import GO_PROXY, explain_download_errors
from metalk8s_lab.settings import LAB_DIR, Settings

_FLANNEL = "github.com/flannel-io/flannel"
# This package exists only in the overlay that ``_write_flanneld_overlay`` creates.
_FLANNELD = "./flanneld"
_PROGRAMS_MODULE = "metalk8s-expand/lab/programs"
_IMPORT_REPLACEMENTS = {
    f'"{_FLANNEL}/pkg/subnet/kube"': f'"{_PROGRAMS_MODULE}/flanneld/kube"',
    '"k8s.io/client-go/kubernetes"': f'"{_PROGRAMS_MODULE}/nodeclient"',
}
_UNUSED_BACKEND_IMPORT = re.compile(rf'\t_ "{_FLANNEL}/pkg/backend/(?!hostgw")\w+"\n')
_UNOPTIMIZED_PACKAGES = (
    "k8s.io",
    "sigs.k8s.io",
    "github.com/flannel-io",
    "github.com/google/gnostic-models",
    "github.com/onsi",
    "github.com/vishvananda",
)
_BUILD_FLAGS = (
    "-trimpath",
    "-ldflags=-s -w"
    " -X sigs.k8s.io/cri-tools/pkg/version.Version=v1.34.0"
    f" -X {_FLANNEL}/pkg/version.Version=v0.26.7",
    # The linker discards debug information, so the compiler need not generate it.
    "-gcflags=all=-dwarf=false",
    # These packages compile much faster without optimization and inlining. etcd uses none of them
    # to serve requests, and the speed of flanneld and crictl does not matter.
    *(f"-gcflags={prefix}/...=-dwarf=false -N -l" for prefix in _UNOPTIMIZED_PACKAGES),
)
_TIMEOUT_S = 3600
# Increase this to rebuild cached programs, such as after a change to the steps or to the toolchain.
_RECIPE_VERSION = 1


@dataclass(frozen=True)
class Module:
    """A Go module below lab/binaries, and the programs to compile from it."""

    name: str
    # The Go package of each program.
    packages: dict[str, str]

    @property
    def directory(self) -> Path:
        """The directory that contains the module's go.mod."""
        return LAB_DIR / "binaries" / self.name


MODULES = (
    # One module selects one version of each dependency, so shared packages compile only once.
    Module(
        "programs",
        {
            "etcd": "go.etcd.io/etcd/server/v3",
            "etcdctl": "go.etcd.io/etcd/etcdctl/v3",
            "etcdutl": "go.etcd.io/etcd/etcdutl/v3",
            "crictl": "sigs.k8s.io/cri-tools/cmd/crictl",
            "flanneld": _FLANNELD,
            "pause": "./pause",
        },
    ),
    # The CNI plugins dropped this plugin in 1.0, and flanneld requires a later version of them.
    Module(
        "flannel-cni", {"flannel": "github.com/containernetworking/plugins/plugins/meta/flannel"}
    ),
)


def compute_cache_key(programs: set[str]) -> str:
    """Return a digest of everything that these programs are built from."""
    return digest([_compute_module_key(module) for module in _select_modules(programs)])


def build(settings: Settings, programs: set[str]) -> dict[str, Path]:
    """Compile the requested Go programs unless they are cached, and return their paths by name.

    Names that are not in ``MODULES`` are ignored.
    """
    paths: dict[str, Path] = {}
    for module in _select_modules(programs):
        directory = _build_module(settings, module)
        paths.update({name: directory / name for name in module.packages})
    return paths


def _select_modules(programs: set[str]) -> list[Module]:
    """Return the Go modules that provide any of ``programs``, each reduced to those programs."""
    modules = []
    for module in MODULES:
        packages = {name: path for name, path in module.packages.items() if name in programs}
        if packages:
            modules.append(Module(module.name, packages))
    return modules


def _compute_module_key(module: Module) -> str:
    files = sorted(path for path in module.directory.rglob("*") if path.is_file())
    sources = {str(path.relative_to(module.directory)): file_digest(path) for path in files}
    return digest(sources, module.packages, _BUILD_FLAGS, _RECIPE_VERSION)


def _build_module(settings: Settings, module: Module) -> Path:
    path = settings.cache / "binaries" / f"{module.name}-{_compute_module_key(module)}"
    description = f"compiling {', '.join(module.packages)}"
    return get_or_build(
        path, description, lambda output: _compile(golang.find(settings), module, output)
    )


def _compile(go: Path, module: Module, output: Path) -> None:
    packages = list(module.packages.values())
    with tempfile.TemporaryDirectory() as scratch:
        flags = list(_BUILD_FLAGS)
        with explain_download_errors(f"the sources of {', '.join(module.packages)}", GO_PROXY):
            if _FLANNELD in packages:
                flags.append(f"-overlay={_write_flanneld_overlay(go, module, Path(scratch))}")
            # Listing the dependencies downloads them, and nothing else. Go runs one download per
            # processor, which leaves a small machine waiting for the network.
            _run_go(go, module, ["list", "-deps", *flags, *packages], GOMAXPROCS="16")
        # One command for all programs keeps every core busy. Fewer garbage collections make the
        # compiler faster at the cost of memory.
        _run_go(go, module, ["build", *flags, "-o", f"{output}{os.sep}", *packages], GOGC="400")
    for name, package in module.packages.items():
        # Go names a program after the last element of its package, ignoring a major version.
        built = output / Path(package.removesuffix("/v3")).name
        built.rename(output / name)


def _write_flanneld_overlay(go: Path, module: Module, scratch: Path) -> Path:
    """Write a file for ``go build -overlay`` that adds a trimmed copy of flanneld to ``module``.

    The copy has fewer imports than the original. It is added as a new package because Go does not
    allow an overlay to replace files in the module cache. Return the path of the overlay file.
    """
    _run_go(go, module, ["mod", "download", _FLANNEL])
    flannel = Path(_run_go(go, module, ["list", "-m", "-f", "{{.Dir}}", _FLANNEL]).strip())
    originals = {
        "main.go": flannel / "main.go",
        "kube/kube.go": flannel / "pkg/subnet/kube/kube.go",
        "kube/annotations.go": flannel / "pkg/subnet/kube/annotations.go",
    }
    replacements = {}
    for name, original in originals.items():
        copy = scratch / original.name
        copy.write_text(_reduce_imports(original.read_text()))
        replacements[f"{_FLANNELD}/{name}"] = str(copy)
    overlay = scratch / "overlay.json"
    overlay.write_text(json.dumps({"Replace": replacements}))
    return overlay


def _reduce_imports(source: str) -> str:
    """Rewrite the imports of a flannel source file, so that there is less to compile.

    client-go's clientset is replaced with the lab's minimal ``nodeclient`` package, and all
    backends except host-gw are dropped. The lab does not use them, and they would need a C compiler
    and a large cloud SDK.
    """
    for original, replacement in _IMPORT_REPLACEMENTS.items():
        source = source.replace(original, replacement)
    return _UNUSED_BACKEND_IMPORT.sub("", source)


def _run_go(go: Path, module: Module, arguments: list[str], **variables: str) -> str:
    environment = {**golang.make_environment(go), **variables}
    # Run Go at low priority. It can use every core at any time, whereas the other build steps use
    # one core each and depend on each other. If they finish first, no core is idle at the end.
    command = ["nice", str(go), *arguments]
    return run(command, cwd=module.directory, env=environment, timeout=_TIMEOUT_S).stdout
