"""A bootstrap host of MetalK8s in a directory: its files, and ``crictl`` and ``kubectl`` in memory.

The master reads its configuration when its container starts, and a sync brings the plugins of one
saltenv and removes all others, as Salt's do.
"""

from __future__ import annotations

import functools
import json
import shutil
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import yaml

VERSION = "134.0.0"
PLUGINS = "/var/cache/salt/master/extmods"
RUNNER = "runners/metalk8s_expand.py"
# The process of the master, in the container's own namespace.
MASTER = 4


# The installer asks for the same few texts thousands of times. Callers do not change the result.
@functools.lru_cache
def _parsed(text: str) -> Any:
    return yaml.safe_load(text)


def _join(joined: dict[str, Any], added: dict[str, Any]) -> None:
    for key, value in added.items():
        if isinstance(value, dict):
            _join(joined.setdefault(key, {}), value)
        elif isinstance(value, list):
            joined[key] = [*joined.get(key, []), *value]
        else:
            joined[key] = value


class FakeSaltContainer:
    """The host, below ``root``. ``run`` has the interface of the installer's ``Host.run``."""

    def __init__(self, root: Path) -> None:
        self.root = root
        self.number = self.started = 1
        # The number of the salt-api container, and the runner directories that it has read.
        self.api_number = 1
        self.api_runner_dirs: list[str] = []
        self.calls: list[str] = []
        self.effect: Callable[[], None] = lambda: None
        self.versions = "Salt Version:\n          Salt: 3006.25\n\n  Python: 3.10.14 (main)\n"
        self.answers: dict[str, Any] = {"jobs.active": {}}
        self.nodes = {VERSION: ["boot"]}
        self.silent: set[str] = set()
        # Minions that connect again after this many jobs.
        self.slow: dict[str, int] = {}
        self.starts = True
        # The command in the container, counted from 1, during which the container ends.
        self.ends_during = 0
        self.write("/etc/metalk8s/bootstrap.yaml", "kind: BootstrapConfiguration\n")
        self.write(
            "/etc/kubernetes/manifests/salt-master.yaml",
            f"labels:\n    metalk8s.scality.com/version: '{VERSION}'\n",
        )
        self.archives(VERSION)
        self.process(MASTER, "/usr/bin/salt-master")
        self.started_with = self.configuration()

    def archives(self, *versions: str) -> None:
        """Let MetalK8s serve the archives of these versions."""
        for version in versions:
            self.write(f"/srv/scality/metalk8s-{version}/salt/_runners/theirs.py", version)
        roots = {f"metalk8s-{name}": [f"/srv/scality/metalk8s-{name}/salt"] for name in versions}
        self.write(
            "/etc/salt/master.d/99-metalk8s-roots.conf", yaml.safe_dump({"file_roots": roots})
        )

    def write(self, path: str, text: str) -> None:
        """Write a file of the host."""
        place = self.path(path)
        place.parent.mkdir(parents=True, exist_ok=True)
        place.write_text(text)

    def path(self, path: str) -> Path:
        """Return where a file of the host is."""
        return self.root / path.lstrip("/")

    def files(self, *tops: str) -> dict[str, str]:
        """Return all files of the host below these directories, with their content."""
        found = {}
        for top in tops:
            for path in sorted(self.path(top).rglob("*")):
                if path.is_file():
                    text = path.read_text(errors="surrogateescape")
                    found[f"/{path.relative_to(self.root)}"] = text
        return found

    def configuration(self, directory: str = "/etc/salt") -> dict[str, Any]:
        """Return the configuration of all files. Salt joins the lists of its files."""
        joined: dict[str, Any] = {}
        for path in sorted(self.path(f"{directory}/master.d").glob("*.conf")):
            _join(joined, _parsed(path.read_text()))
        return {**joined, "id": "boot_master", "extension_modules": PLUGINS}

    def run(self, argv: Sequence[str], timeout_s: int) -> tuple[int, str, str]:
        """Run a program. A test may end the installer before and after it."""
        assert timeout_s > 0
        self.effect()
        is_api = argv[-1].endswith("=salt-api") or argv[-1] == f"api{self.api_number}"
        result = self._control_api(argv[1]) if is_api else self._run(list(argv))
        self.effect()
        return result

    def _run(self, argv: list[str]) -> tuple[int, str, str]:
        if argv[0] == "kubectl":
            [selector] = [item for item in argv if item.startswith("--selector=")]
            names = self.nodes.get(selector.rpartition("=")[2], [])
            return 0, "".join(f"node/{name}\n" for name in names), ""
        if argv[:2] == ["crictl", "ps"]:
            return 0, f"c{self.number}\n" if self.number else "", ""
        if argv[:2] == ["crictl", "stop"]:
            self.calls.append("stop")
            if argv[-1] != f"c{self.number}":
                return 1, "", f"container {argv[-1]} is not running"
            self.restart()
            return 0, "", ""
        if argv[:2] == ["crictl", "inspect"]:
            return 0, json.dumps({"info": {"pid": MASTER}}), ""
        return self._exec(argv)

    def _control_api(self, command: str) -> tuple[int, str, str]:
        if command == "stop":
            self.api_number += 1
            self.api_runner_dirs = self.configuration().get("runner_dirs", [])
        return 0, f"api{self.api_number}\n", ""

    def _exec(self, argv: list[str]) -> tuple[int, str, str]:
        assert argv[:2] == ["crictl", "exec"]
        if argv[2] != f"c{self.number}":
            return 1, "", f"container {argv[2]} is not running"
        self.ends_during -= 1
        if self.ends_during == 0:
            self.restart()
            return 1, "", "command terminated with exit code 137"
        program, *rest = argv[3:]
        words = [word for word in rest if word not in ("--log-level=quiet", "--out=json")]
        return self._salt_run(words) if program == "salt-run" else self._salt(words)

    def restart(self) -> None:
        """Start another container, which reads the configuration."""
        self.started += 1
        self.number = self.started if self.starts else 0
        self.started_with = self.configuration()

    def process(self, pid: int, command_line: str, namespace: str = "master") -> None:
        """Let a process run on the host, by default in the master's Pod."""
        self.write(f"/proc/{pid}/cmdline", command_line)
        link = self.path(f"/proc/{pid}/ns/pid")
        link.parent.mkdir()
        link.symlink_to(f"pid:[{namespace}]")

    def declared(self) -> bool:
        """Return whether the master's pillar has the declaration. Salt reads one top file."""
        roots = self.configuration().get("pillar_roots", {}).get("base", [])
        tops = [self.path(f"{root}/top.sls") for root in roots]
        top = next((_parsed(path.read_text()) for path in tops if path.exists()), {})
        return "metalk8s_expand" in top.get("base", {}).get("boot_master", [])

    def _salt_run(self, words: list[str]) -> tuple[int, str, str]:
        directory = "/etc/salt"
        if words[0].startswith("--config-dir="):
            directory = words.pop(0).partition("=")[2]
        function, *arguments = words
        if function == "--versions-report":
            return 0, self.versions, ""
        answer: Any = self.answers.get(function)
        if function == "config.get":
            answer = self.configuration(directory).get(arguments[0], "")
        elif function == "saltutil.sync_all":
            self.calls.append(f"sync {arguments[0]}")
            self._sync(arguments[0].partition("=")[2])
        elif function == "metalk8s_expand.status" and not arguments:
            self.calls.append("status")
        elif function == "metalk8s_expand.trees" and function not in self.answers:
            answer = {"declared": self.declared()}
        is_known = function.partition(".")[0] in ("config", "fileserver", "jobs", "saltutil")
        if not (is_known or function in self.answers or self.path(f"{PLUGINS}/{RUNNER}").exists()):
            # As Salt does: a text, and success.
            answer = f"'{function}' is not available."
        return 0, json.dumps(answer), ""

    def _sync(self, saltenv: str) -> None:
        shutil.rmtree(self.path(PLUGINS), ignore_errors=True)
        # The runner reads the configuration itself; the first directory wins.
        for root in reversed(self.configuration()["file_roots"][saltenv]):
            for path in self.path(root).glob("_*"):
                target = self.path(PLUGINS) / path.name[1:]
                shutil.copytree(path, target, dirs_exist_ok=True)

    def _salt(self, words: list[str]) -> tuple[int, str, str]:
        if "test.ping" in words:
            return 0, "No minions matched the target.", ""
        names = words[words.index("--list") + 1].split(",")
        self.calls.append(f"minions {','.join(names)} {words[-1]}")
        away = self.silent | {name for name, jobs in self.slow.items() if jobs > 0}
        self.slow = {name: jobs - 1 for name, jobs in self.slow.items()}
        answers = {name: False if name in away else {"modules": []} for name in names}
        return 0, json.dumps(answers), ""
