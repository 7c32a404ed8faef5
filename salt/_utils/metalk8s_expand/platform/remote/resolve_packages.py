"""Let dnf resolve the deployment's packages on this host, without installing or downloading them.

dnf uses the host's configuration, plus the cluster's repositories. Its cache, state and logs go to
a temporary directory. The script runs on Python 3.6 with only the standard library. Its argument is
built in ``preflight/trials.py``, and ``DnfResult`` in ``preflight/checks/facts.py`` is its output.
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
# As in the deployment, except that no package is downloaded, so none needs a key.
REPOSITORY_OPTIONS = ("priority=1", "proxy=_none_", "skip_if_unavailable=0", "gpgcheck=0")
# With --assumeno, dnf prints this once it has resolved the transaction.
DECLINED = "Operation aborted."
# It prints this for those that fail but have skip_if_unavailable.
SKIPPED_REPOSITORIES = "Ignoring repositories"


class Inconclusive(Exception):
    """The attempt failed for a reason that need not affect the deployment."""


def list_repositories(url: str) -> List[str]:
    """Return the cluster's repositories, which differ between releases, from a directory index."""
    # Like the deployment, bypass any proxy.
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    try:
        with opener.open(url + "/", timeout=LISTING_TIMEOUT_S) as response:
            listing = response.read(MAX_LISTING_BYTES).decode("utf-8", "replace")
    except Exception as error:
        raise Inconclusive(f"cannot list the repositories at {url}: {error}") from error
    names = re.findall(rf'href="({CLUSTER_PREFIX}[\w.-]+)/"', listing)
    if not names:
        raise Inconclusive(f"{url} lists no repositories")
    return names


def build_options(request: Dict[str, Any], directory: str) -> List[str]:
    """Return the options that add the cluster's repositories and keep dnf in ``directory``."""
    settings = [
        f"{key}={directory}" for key in ("cachedir", "system_cachedir", "persistdir", "logdir")
    ]
    # The later directory overrides the location of the version locks.
    settings += [f"pluginconfpath={PLUGIN_CONFIGURATION},{directory}", "strict=1", "tsflags=test"]
    # The deployment overwrites the repositories that an earlier one has left.
    options = [f"--disablerepo={CLUSTER_PREFIX}*"]
    options += [f"--exclude={name}" for name in request["excluded"]]
    for name in list_repositories(request["url"]):
        options.append(f"--repofrompath={name},{request['url']}/{name}")
        settings += [f"{name}.{option}" for option in REPOSITORY_OPTIONS]
    return options + [f"--setopt={setting}" for setting in settings]


def copy_version_locks(request: Dict[str, Any], directory: str) -> None:
    """Give dnf the host's version locks, except those that the deployment replaces."""
    pinned = [name for name, version in request["packages"].items() if version]
    locks = []
    if request["keeps_locks"]:
        source = os.path.join(PLUGIN_CONFIGURATION, "versionlock.list")
        with suppress(FileNotFoundError), open(source, encoding="utf-8") as stream:
            # A lock is NAME-EPOCH:VERSION-RELEASE.*, or EPOCH:NAME-VERSION-RELEASE.* from yum.
            for line in stream:
                if re.sub(r"^\d+:", "", line.strip()).rsplit("-", 2)[0] not in pinned:
                    locks.append(line)
    path = os.path.join(directory, "versionlock.list")
    with open(path, "w", encoding="utf-8") as stream:
        stream.writelines(locks)
    with open(os.path.join(directory, "versionlock.conf"), "w", encoding="utf-8") as stream:
        stream.write(f"[main]\nenabled=1\nlocklist={path}\n")


def run_dnf(arguments: Sequence[str], deadline: float) -> Tuple[bool, str]:
    """Return whether dnf has succeeded, and what it has complained about."""
    try:
        result = subprocess.run(
            ["dnf", *arguments],
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            env=dict(os.environ, LC_ALL="C"),
            timeout=deadline - time.monotonic(),
            check=False,
        )
    except subprocess.TimeoutExpired:
        raise Inconclusive(f"dnf {arguments[0]} did not finish in time") from None
    errors = result.stderr.decode("utf-8", "replace")
    # Only stdout says that a package is filtered out, rather than missing.
    matches = re.findall(
        r"^(?:All matches|No match) .*", result.stdout.decode("utf-8", "replace"), re.M
    )
    output = "\n".join([*matches, errors])
    if result.returncode not in (0, 1) or "No space left on device" in output:
        raise Inconclusive(f"dnf exited with {result.returncode}: {output}")
    return result.returncode == 0 or DECLINED in errors, output


def resolve(request: Dict[str, Any], directory: str) -> Tuple[str, str]:
    """Return the outcome, and dnf's reason for it."""
    deadline = time.monotonic() + request["seconds"]
    options = build_options(request, directory)
    copy_version_locks(request, directory)
    # This is a step of its own, because dnf asks before it adds a repository's key to its cache.
    has_metadata, warnings = run_dnf(["makecache", "--assumeyes", *options], deadline)
    if not has_metadata:
        return "failed", warnings
    packages = [
        f"{name}-{version}" if version else name for name, version in request["packages"].items()
    ]
    is_resolved, output = run_dnf(
        ["install", "--assumeno", "--cacheonly", *options, *packages], deadline
    )
    if is_resolved:
        return "resolved", ""
    if SKIPPED_REPOSITORIES in warnings:
        return "failed", warnings + output
    loaded = [name for name in os.listdir(directory) if name.endswith(".solv")]
    if all(name.startswith((CLUSTER_PREFIX, "@System")) for name in loaded):
        return "no-repositories", output
    return "failed", output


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
