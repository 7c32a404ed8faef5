"""Let dnf resolve the deployment's packages on this host, without installing them.

dnf uses the host's configuration, plus the cluster's repositories. Its cache, state and logs go to
a temporary directory. The script runs on Python 3.6 with only the standard library. Its argument is
built in ``preflight/trials.py``, and ``DnfResult`` in ``preflight/checks/context.py`` is its
output.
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
from contextlib import suppress
from typing import Any, Dict, List, Sequence, Tuple

MARK = "metalk8s-expand-dnf:"
# The deployment needs the same space for dnf's own cache.
CACHE_PARENT = "/var/cache"
PLUGIN_CONFIGURATION = "/etc/dnf/plugins"
LISTING_TIMEOUT_S = 10
MAX_LISTING_BYTES = 1 << 16
MAX_OUTPUT_LENGTH = 1200
# The IDs of the cluster's repositories start with this.
CLUSTER_PREFIX = "metalk8s-"
USUAL_REPOSITORIES = ("docker-ce", "epel", "kubernetes", "saltstack", "scality")
# As in the deployment, except that no package is installed, so none needs a key.
REPOSITORY_OPTIONS = ("priority=1", "proxy=_none_", "skip_if_unavailable=0", "gpgcheck=0")
# With --assumeno, dnf prints this once it has resolved the transaction.
DECLINED = "Operation aborted."
# It prints this for those that fail but have skip_if_unavailable.
SKIPPED_REPOSITORIES = "Ignoring repositories"
NO_MODULE_METADATA = "No available modular metadata"


class Inconclusive(Exception):
    """The attempt failed for a reason that need not affect the deployment."""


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
    names = re.findall(rf'href="({CLUSTER_PREFIX}[\w.-]+)/"', download(url + "/"))
    if names:
        return names, True
    # MetalK8s has no directory index since 133.0.19 and 134.0.6.
    # The URL ends with the system's major release.
    usual = [f"{CLUSTER_PREFIX}{name}-el{os.path.basename(url)}" for name in USUAL_REPOSITORIES]
    names = [name for name in usual if download(f"{url}/{name}/repodata/repomd.xml")]
    if not names:
        raise Inconclusive(f"found no repositories at {url}")
    return names, False


def build_options(
    request: Dict[str, Any], repositories: Sequence[str], directory: str
) -> List[str]:
    """Return the options that add the cluster's repositories and keep dnf in ``directory``."""
    settings = [
        f"{key}={directory}" for key in ("cachedir", "system_cachedir", "persistdir", "logdir")
    ]
    # The later directory overrides the location of the version locks.
    settings += [f"pluginconfpath={PLUGIN_CONFIGURATION},{directory}", "strict=1", "tsflags=test"]
    # The deployment overwrites the repositories that an earlier one has left.
    options = [f"--disablerepo={CLUSTER_PREFIX}*"]
    options += [f"--exclude={name}" for name in request["excluded"]]
    for name in repositories:
        options.append(f"--repofrompath={name},{request['url']}/{name}")
        settings += [f"{name}.{option}" for option in REPOSITORY_OPTIONS]
    return options + [f"--setopt={setting}" for setting in settings]


def read_version_locks(request: Dict[str, Any]) -> List[str]:
    """Return the host's version locks, except those that the deployment replaces."""
    pinned = [name for name, version in request["packages"].items() if version]
    locks = []
    if request["keeps_locks"]:
        source = os.path.join(PLUGIN_CONFIGURATION, "versionlock.list")
        with suppress(FileNotFoundError), open(source, encoding="utf-8") as stream:
            # A lock is NAME-EPOCH:VERSION-RELEASE.*, or EPOCH:NAME-VERSION-RELEASE.* from yum.
            for line in stream:
                if re.sub(r"^\d+:", "", line.strip()).rsplit("-", 2)[0] not in pinned:
                    locks.append(line)
    return locks


def write_version_locks(locks: Sequence[str], directory: str) -> None:
    path = os.path.join(directory, "versionlock.list")
    with open(path, "w", encoding="utf-8") as stream:
        stream.writelines(locks)
    with open(os.path.join(directory, "versionlock.conf"), "w", encoding="utf-8") as stream:
        stream.write(f"[main]\nenabled=1\nlocklist={path}\n")


def run(command: Sequence[str], deadline: float) -> Tuple[int, str, str]:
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


def run_dnf(arguments: Sequence[str], deadline: float) -> Tuple[bool, str, str]:
    """Return whether dnf has succeeded, what it has complained about, and its stdout."""
    status, stdout, errors = run(["dnf", *arguments], deadline)
    # Only stdout says that a package is filtered out, rather than missing.
    output = "\n".join([*re.findall(r"^(?:All matches|No match) .*", stdout, re.M), errors])
    if status not in (0, 1) or "No space left on device" in output:
        raise Inconclusive(f"dnf exited with {status}: {output}")
    return status == 0 or DECLINED in errors, output, stdout


def list_installed(deadline: float) -> List[str]:
    status, names, errors = run(["rpm", "--query", "--all", "--queryformat=%{NAME} "], deadline)
    if status != 0:
        raise Inconclusive(f"rpm exited with {status}: {errors}")
    return names.split()


def check_module_metadata(transaction: str, options: Sequence[str], deadline: float) -> str:
    """Return dnf's complaint if it would reject a modular package of the transaction, or ""."""
    rows = re.findall(r"^ (\S+)\s+\S+\s+(\S+\.module[+_]\S+)", transaction, re.M)
    if not rows or "Enabling module streams" in transaction:
        return ""
    # dnf only notices once it has a package's header. Without --nogpgcheck, it would import keys.
    packages = [f"{name}-{version}" for name, version in rows]
    has_passed, output, _ = run_dnf(
        ["install", "--assumeyes", "--nogpgcheck", *options, *packages], deadline
    )
    if not has_passed and NO_MODULE_METADATA not in output:
        raise Inconclusive(output)
    return "" if has_passed else output


def resolve(request: Dict[str, Any], directory: str) -> Tuple[str, str]:
    """Return the outcome, and dnf's reason for it.

    Like the deployment, this first tries all packages without version locks. The locks then apply
    to the packages that it installs: the missing ones, and those with an exact version.
    """
    deadline = time.monotonic() + request["seconds"]
    repositories, is_complete = list_repositories(request["url"])
    options = build_options(request, repositories, directory)
    write_version_locks([], directory)
    # This is a step of its own, because dnf asks before it adds a repository's key to its cache.
    has_metadata, warnings, _ = run_dnf(["makecache", "--assumeyes", *options], deadline)
    if not has_metadata:
        return "failed", warnings
    versions = request["packages"]
    packages = [f"{name}-{version}" if version else name for name, version in versions.items()]
    install = ["install", "--assumeno", "--cacheonly", *options]
    is_resolved, output, transaction = run_dnf([*install, *packages], deadline)
    if not is_resolved:
        unmatched = set(re.findall(r"No match for argument: (\S+)", output))
        if not is_complete and unmatched.difference(versions):
            # A package with an exact version is the cluster's, from a repository with a new name.
            raise Inconclusive(output)
        if SKIPPED_REPOSITORIES in warnings:
            return "failed", warnings + output
        loaded = [name for name in os.listdir(directory) if name.endswith(".solv")]
        if all(name.startswith((CLUSTER_PREFIX, "@System")) for name in loaded):
            return "no-repositories", output
        return "failed", output
    locks = read_version_locks(request)
    if locks:
        write_version_locks(locks, directory)
        installed = list_installed(deadline)
        needed = [package for package in packages if package not in installed]
        if needed:
            is_resolved, output, transaction = run_dnf([*install, *needed], deadline)
        if not is_resolved:
            return "locked", output
    output = check_module_metadata(transaction, options, deadline)
    return "failed" if output else "resolved", output


def summarize(output: str) -> str:
    """Return dnf's output as one bounded line, without the parts that may hold secrets."""
    # dnf lists all options of a repository that lacks a key, including its passwords.
    text = re.sub(r"(?s)(Problem repository: \S+).*", r"\1", output)
    text = re.sub(r"(\w+://)(?:\S*@)?([^/\s?]*)\S*", r"\1\2", text)
    text = " ".join(text.split())
    if len(text) <= MAX_OUTPUT_LENGTH:
        return text
    return f"{text[: MAX_OUTPUT_LENGTH // 2]} ... {text[-MAX_OUTPUT_LENGTH // 2 :]}"


def main(argument: str) -> None:
    try:
        with tempfile.TemporaryDirectory(prefix="metalk8s-expand-", dir=CACHE_PARENT) as directory:
            outcome, output = resolve(json.loads(argument), directory)
    except (Inconclusive, OSError, UnicodeError) as error:
        outcome, output = "unknown", str(error)
    print("\n" + MARK + json.dumps({"outcome": outcome, "output": summarize(output)}))


if __name__ == "__main__":
    # Unlike the default action, an exception stops dnf and removes the directory.
    for number in (signal.SIGHUP, signal.SIGTERM):
        signal.signal(number, signal.default_int_handler)
    main(sys.argv[1])
