"""Let dnf resolve the deployment's packages on this host, without installing them.

dnf uses the host's configuration and the cluster's repositories, but writes only to a temporary
directory. ``preflight/trials.py`` builds the request, and the response is a ``DnfResult``.
"""

import sys

# As root, Python would write bytecode into a host's installation that has none. Salt's processes
# import this file too, and they must keep caching their bytecode.
if __name__ == "__main__":
    sys.dont_write_bytecode = True

import json
import os
import re
import signal
import subprocess
import tempfile
import time
import urllib.request
from pathlib import Path
from typing import Any, Dict, List, NamedTuple, Sequence, Tuple

MARK = "metalk8s-expand-dnf:"
# The deployment needs the same space for dnf's own cache.
CACHE_PARENT = "/var/cache"
PLUGIN_CONFIGURATION = "/etc/dnf/plugins"
LISTING_TIMEOUT_S = 10
MAX_LISTING_BYTES = 1 << 16
MAX_OUTPUT_LENGTH = 1200
# The IDs of the cluster's repositories start with this.
PREFIX = "metalk8s-"
USUAL_REPOSITORIES = ("docker-ce", "epel", "kubernetes", "saltstack", "scality")
# As in the deployment, except that no package is installed, so none needs a key.
REPOSITORY_OPTIONS = ("priority=1", "proxy=_none_", "skip_if_unavailable=0", "gpgcheck=0")
RESOLVE = ("install", "--assumeno", "--cacheonly")


class Inconclusive(Exception):
    """The attempt failed for a reason that need not affect the deployment."""


class DnfRun(NamedTuple):
    has_passed: bool
    complaints: str
    stdout: str


class Dnf:
    """Runs dnf with the cluster's repositories, inside ``directory`` and the request's time."""

    def __init__(self, request: Dict[str, Any], directory: str) -> None:
        self.deadline = time.monotonic() + request["seconds"]
        self.directory = directory
        repositories, self.knows_all_repositories = list_repositories(request["url"])
        paths = ("cachedir", "system_cachedir", "persistdir", "logdir")
        settings = [f"{key}={directory}" for key in paths] + ["strict=1", "tsflags=test"]
        # The later directory overrides the location of the version locks.
        settings.append(f"pluginconfpath={PLUGIN_CONFIGURATION},{directory}")
        settings += [f"{name}.{option}" for name in repositories for option in REPOSITORY_OPTIONS]
        self.options = [
            # The deployment overwrites the repositories that an earlier one has left.
            f"--disablerepo={PREFIX}*",
            *(f"--exclude={name}" for name in request["excluded"]),
            *(f"--repofrompath={name},{request['url']}/{name}" for name in repositories),
            *(f"--setopt={setting}" for setting in settings),
        ]
        self.set_locks([])

    def set_locks(self, locks: Sequence[str]) -> None:
        path = Path(self.directory, "versionlock.list")
        path.write_text("".join(locks), encoding="utf-8")
        path.with_suffix(".conf").write_text(f"[main]\nenabled=1\nlocklist={path}\n")

    def run(self, command: Sequence[str], packages: Sequence[str] = ()) -> DnfRun:
        status, stdout, stderr = execute(["dnf", *command, *self.options, *packages], self.deadline)
        # Only stdout says that a package is filtered out, rather than missing.
        complaints = "\n".join([*re.findall(r"^(?:All matches|No match) .*", stdout, re.M), stderr])
        if status not in (0, 1) or "No space left on device" in complaints:
            raise Inconclusive(f"dnf exited with {status}: {complaints}")
        # With --assumeno, dnf aborts once it has resolved the transaction.
        return DnfRun(status == 0 or "Operation aborted." in stderr, complaints, stdout)


def execute(command: Sequence[str], deadline: float) -> Tuple[int, str, str]:
    try:
        result = subprocess.run(
            command,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            env=dict(os.environ, LC_ALL="C"),
            timeout=deadline - time.monotonic(),
            check=False,
            encoding="utf-8",
            errors="replace",
        )
    except subprocess.TimeoutExpired:
        raise Inconclusive(f"{command[0]} {command[1]} did not finish in time") from None
    return result.returncode, result.stdout, result.stderr


def download(url: str) -> str:
    """Return the start of a document, or "" if the server denies having it."""
    # Like the deployment, bypass any proxy.
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    try:
        with opener.open(url, timeout=LISTING_TIMEOUT_S) as response:
            return str(response.read(MAX_LISTING_BYTES), "utf-8", "replace")
    except Exception as error:
        if getattr(error, "code", None) in (403, 404):
            return ""
        raise Inconclusive(f"cannot read {url}: {error}") from error


def list_repositories(url: str) -> Tuple[List[str], bool]:
    """Return the cluster's repositories, and whether the list is known to be complete."""
    listed = re.findall(rf'href="({PREFIX}[\w.-]+)/"', download(url + "/"))
    # MetalK8s has no directory index since 133.0.19 and 134.0.6. The URL ends with the OS release.
    usual = [f"{PREFIX}{name}-el{os.path.basename(url)}" for name in USUAL_REPOSITORIES]
    names = listed or [name for name in usual if download(f"{url}/{name}/repodata/repomd.xml")]
    if not names:
        raise Inconclusive(f"found no repositories at {url}")
    return names, bool(listed)


def resolve(request: Dict[str, Any], dnf: Dnf) -> Tuple[str, str]:
    """Return the outcome, and dnf's reason for it.

    Like the deployment, this first tries all packages without version locks. The locks then apply
    to the packages that it installs: the missing ones, and those with an exact version.
    """
    # This is a step of its own, because dnf asks before it adds a repository's key to its cache.
    metadata = dnf.run(["makecache", "--assumeyes"])
    if not metadata.has_passed:
        return "failed", metadata.complaints
    versions = request["packages"]
    packages = [f"{name}-{version}" if version else name for name, version in versions.items()]
    result = dnf.run(RESOLVE, packages)
    if not result.has_passed:
        unmatched = set(re.findall(r"No match for argument: (\S+)", result.complaints))
        if not dnf.knows_all_repositories and unmatched.difference(versions):
            # A package with an exact version is the cluster's, from a repository with a new name.
            raise Inconclusive(result.complaints)
        if "Ignoring repositories" in metadata.complaints:
            return "failed", metadata.complaints + result.complaints
        loaded = [path.name for path in Path(dnf.directory).glob("*.solv")]
        has_own = any(not name.startswith((PREFIX, "@System")) for name in loaded)
        return "failed" if has_own else "no-repositories", result.complaints
    locks = read_kept_locks(versions) if request["keeps_locks"] else []
    if locks:
        dnf.set_locks(locks)
        installed = list_installed(dnf.deadline)
        needed = [package for package in packages if package not in installed]
        result = dnf.run(RESOLVE, needed) if needed else result
        if not result.has_passed:
            return "locked", result.complaints
    return check_modules(dnf, result.stdout)


def read_kept_locks(versions: Dict[str, str]) -> List[str]:
    """The deployment replaces the locks of the packages whose version it sets."""
    path = Path(PLUGIN_CONFIGURATION, "versionlock.list")
    lines = path.read_text(encoding="utf-8").splitlines(keepends=True) if path.exists() else []
    # A lock is NAME-EPOCH:VERSION-RELEASE.*, or EPOCH:NAME-VERSION-RELEASE.* from yum.
    names = [re.sub(r"^\d+:", "", line.strip()).rsplit("-", 2)[0] for line in lines]
    return [lines[index] for index, name in enumerate(names) if not versions.get(name)]


def list_installed(deadline: float) -> List[str]:
    status, names, errors = execute(["rpm", "--query", "--all", "--queryformat=%{NAME} "], deadline)
    if status != 0:
        raise Inconclusive(f"rpm exited with {status}: {errors}")
    return names.split()


def check_modules(dnf: Dnf, transaction: str) -> Tuple[str, str]:
    """dnf only notices that a modular package lacks its metadata once it has its header."""
    rows = re.findall(r"^ (\S+)\s+\S+\s+(\S+\.module[+_]\S+)", transaction, re.M)
    if rows and "Enabling module streams" not in transaction:
        # tsflags=test keeps dnf from installing, and --nogpgcheck from importing keys.
        result = dnf.run(
            ["install", "--assumeyes", "--nogpgcheck"], ["-".join(row) for row in rows]
        )
        if not result.has_passed:
            if "No available modular metadata" not in result.complaints:
                raise Inconclusive(result.complaints)
            return "failed", result.complaints
    return "resolved", ""


def summarize(output: str) -> str:
    """Return dnf's output as one bounded line, without the parts that may hold secrets."""
    # dnf lists all options of a repository that lacks a key, including its passwords.
    text = re.sub(r"(?s)(Problem repository: \S+).*", r"\1", output)
    text = " ".join(re.sub(r"(\w+://)(?:\S*@)?([^/\s?]*)\S*", r"\1\2", text).split())
    half = MAX_OUTPUT_LENGTH // 2
    return text if len(text) <= MAX_OUTPUT_LENGTH else f"{text[:half]} ... {text[-half:]}"


def main(request: Dict[str, Any]) -> None:
    # Unlike the default action, an exception stops dnf and removes the directory.
    for number in (signal.SIGHUP, signal.SIGTERM):
        signal.signal(number, signal.default_int_handler)
    try:
        with tempfile.TemporaryDirectory(prefix="metalk8s-expand-", dir=CACHE_PARENT) as directory:
            outcome, output = resolve(request, Dnf(request, directory))
    except (Inconclusive, OSError, UnicodeError) as error:
        outcome, output = "unknown", str(error)
    print("\n" + MARK + json.dumps({"outcome": outcome, "output": summarize(output)}))


if __name__ == "__main__":
    main(json.loads(sys.argv[1]))
