"""A fake MetalK8s bootstrap host: files in a directory, and in-memory ``crictl`` and ``kubectl``.

As in Salt, the master reads its configuration when its container starts, and a sync installs the
modules of one saltenv and removes all others.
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
# The PID of the master, which is in the container's PID namespace.
MASTER_PID = 4


# The tests parse the same few files thousands of times. Callers must not modify the result.
@functools.lru_cache
def _parse_yaml(text: str) -> Any:
    return yaml.safe_load(text)


def _merge(merged: dict[str, Any], added: dict[str, Any]) -> None:
    for key, value in added.items():
        if isinstance(value, dict):
            _merge(merged.setdefault(key, {}), value)
        elif isinstance(value, list):
            merged[key] = [*merged.get(key, []), *value]
        else:
            merged[key] = value


class FakeSaltContainer:
    """A host whose files are under ``root``. ``run`` has the interface of the installer's ``Host.run``."""

    def __init__(self, root: Path) -> None:
        self.root = root
        # The running salt-master container has the ID "c<number>". 0 means that none is running.
        self.number = 1
        self.start_count = 1
        # The number of the salt-api container, and the runner directories it read at startup.
        self.api_number = 1
        self.api_runner_dirs: list[str] = []
        # The restarts, syncs and status calls so far.
        self.calls: list[str] = []
        # Called before and after every command, so that a test can kill the installer there.
        self.on_command: Callable[[], None] = lambda: None
        self.versions = "Salt Version:\n          Salt: 3006.25\n\n  Python: 3.10.14 (main)\n"
        # Fixed results, by runner function.
        self.runner_results: dict[str, Any] = {"jobs.active": {}}
        # Node names, by MetalK8s version.
        self.nodes = {VERSION: ["boot"]}
        self.unresponsive_minions: set[str] = set()
        # How many jobs a minion misses before it reconnects.
        self.jobs_until_reconnect: dict[str, int] = {}
        # What the next queries of the Pod find, "stale" or "unready", before it is Ready.
        self.pod_states: list[str] = []
        # Whether a stopped master container is replaced.
        self.can_start = True
        # The container exits during the nth ``crictl exec`` from now. 0 means never.
        self.exit_during_command = 0
        self.write("/etc/metalk8s/bootstrap.yaml", "kind: BootstrapConfiguration\n")
        self.write(
            "/etc/kubernetes/manifests/salt-master.yaml",
            f"labels:\n    metalk8s.scality.com/version: '{VERSION}'\n",
        )
        self.set_archives(VERSION)
        self.add_process(MASTER_PID, "/usr/bin/salt-master")
        self.started_with = self.configuration()

    def set_archives(self, *versions: str) -> None:
        """Configure one saltenv for each of these MetalK8s versions."""
        for version in versions:
            self.write(f"/srv/scality/metalk8s-{version}/salt/_runners/theirs.py", version)
        roots = {f"metalk8s-{name}": [f"/srv/scality/metalk8s-{name}/salt"] for name in versions}
        self.write(
            "/etc/salt/master.d/99-metalk8s-roots.conf", yaml.safe_dump({"file_roots": roots})
        )

    def write(self, path: str, text: str) -> None:
        """Write a file of the host."""
        target = self.path(path)
        target.parent.mkdir(parents=True, exist_ok=True)
        target.write_text(text)

    def path(self, path: str) -> Path:
        """Return the real location of a path on the host."""
        return self.root / path.lstrip("/")

    def files(self, *directories: str) -> dict[str, str]:
        """Return all files of the host below these directories, with their content."""
        files = {}
        for top in directories:
            for path in sorted(self.path(top).rglob("*")):
                if path.is_file():
                    text = path.read_text(errors="surrogateescape")
                    files[f"/{path.relative_to(self.root)}"] = text
        return files

    def configuration(self, directory: str = "/etc/salt") -> dict[str, Any]:
        """Return the merged master configuration. Like Salt, concatenate lists across files."""
        merged: dict[str, Any] = {}
        for path in sorted(self.path(f"{directory}/master.d").glob("*.conf")):
            _merge(merged, _parse_yaml(path.read_text()))
        # The main file is not merged: an option in master.d replaces its value.
        main = self.path(f"{directory}/master")
        defaults = _parse_yaml(main.read_text()) if main.exists() else {}
        return {**defaults, **merged, "id": "boot_master", "extension_modules": PLUGINS}

    def run(self, argv: Sequence[str], timeout_s: int) -> tuple[int, str, str]:
        """Run a command, and return its exit code, stdout and stderr."""
        assert timeout_s > 0
        self.on_command()
        is_api = argv[-1].endswith("=salt-api") or argv[-1] == f"api{self.api_number}"
        result = self._control_api(argv[1]) if is_api else self._run(list(argv))
        self.on_command()
        return result

    def _run(self, argv: list[str]) -> tuple[int, str, str]:
        if argv[0] == "kubectl":
            return 0, self._run_kubectl(argv), ""
        if argv[:2] == ["crictl", "ps"]:
            return 0, f"c{self.number}\n" if self.number else "", ""
        if argv[:2] == ["crictl", "stop"]:
            self.calls.append("stop")
            if argv[-1] != f"c{self.number}":
                return 1, "", f"container {argv[-1]} is not running"
            self.restart()
            return 0, "", ""
        if argv[:2] == ["crictl", "inspect"]:
            return 0, json.dumps({"info": {"pid": MASTER_PID}}), ""
        return self._exec(argv)

    def _run_kubectl(self, argv):
        if "pods" in argv:
            return json.dumps({"items": [{"status": self._report_pod_status()}]})
        [selector] = [argument for argument in argv if argument.startswith("--selector=")]
        names = self.nodes.get(selector.rpartition("=")[2], [])
        return "".join(f"node/{name}\n" for name in names)

    def _report_pod_status(self):
        state = self.pod_states.pop(0) if self.pod_states else "ready"
        ids = ["stopped" if state == "stale" else f"c{self.number}"]
        ids += self._control_api("ps")[1].split()
        return {
            "conditions": [{"type": "Ready", "status": str(state != "unready")}],
            "containerStatuses": [{"containerID": f"containerd://{each}"} for each in ids],
        }

    def _control_api(self, command: str) -> tuple[int, str, str]:
        if command == "stop":
            self.api_number += 1
            self.api_runner_dirs = self.configuration().get("runner_dirs", [])
        return 0, f"api{self.api_number}\n", ""

    def _exec(self, argv: list[str]) -> tuple[int, str, str]:
        assert argv[:2] == ["crictl", "exec"]
        if argv[2] != f"c{self.number}":
            return 1, "", f"container {argv[2]} is not running"
        self.exit_during_command -= 1
        if self.exit_during_command == 0:
            self.restart()
            return 1, "", "command terminated with exit code 137"
        program, *rest = argv[5:] if argv[3] == "env" else argv[3:]
        words = [word for word in rest if word not in ("--log-level=quiet", "--out=json")]
        return self._salt_run(words) if program == "salt-run" else self._salt(words)

    def restart(self) -> None:
        """Start a new container, which reads the configuration."""
        self.start_count += 1
        self.number = self.start_count if self.can_start else 0
        self.started_with = self.configuration()

    def add_process(self, pid: int, command_line: str, namespace: str = "master") -> None:
        """Add a process to the host, by default in the master's Pod."""
        self.write(f"/proc/{pid}/cmdline", command_line)
        link = self.path(f"/proc/{pid}/ns/pid")
        link.parent.mkdir()
        link.symlink_to(f"pid:[{namespace}]")

    def is_declared(self) -> bool:
        """Return whether the master's pillar has the declaration. Salt reads one top file."""
        roots = self.configuration().get("pillar_roots", {}).get("base", [])
        directories = [self.path(f"{root}/top.sls") for root in roots]
        top = next((_parse_yaml(path.read_text()) for path in directories if path.exists()), {})
        return "metalk8s_expand" in top.get("base", {}).get("boot_master", [])

    def _salt_run(self, words: list[str]) -> tuple[int, str, str]:
        directory = "/etc/salt"
        if words[0].startswith("--config-dir="):
            directory = words.pop(0).partition("=")[2]
        function, *arguments = words
        if function == "--versions-report":
            return 0, self.versions, ""
        result: Any = self.runner_results.get(function)
        if function == "config.get":
            result = self.configuration(directory).get(arguments[0], "")
        elif function == "saltutil.sync_all":
            self.calls.append(f"sync {arguments[0]}")
            self._sync(arguments[0].partition("=")[2])
        elif function == "metalk8s_expand.status" and not arguments:
            self.calls.append("status")
        elif function == "metalk8s_expand.trees" and function not in self.runner_results:
            result = {"declared": self.is_declared()}
        is_known = function.partition(".")[0] in ("config", "fileserver", "jobs", "saltutil")
        if not (
            is_known or function in self.runner_results or self.path(f"{PLUGINS}/{RUNNER}").exists()
        ):
            # Like Salt, print a string and exit with 0.
            result = f"'{function}' is not available."
        return 0, json.dumps(result), ""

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
        offline = self.unresponsive_minions | {
            name for name, jobs in self.jobs_until_reconnect.items() if jobs > 0
        }
        self.jobs_until_reconnect = {
            name: jobs - 1 for name, jobs in self.jobs_until_reconnect.items()
        }
        responses = {name: False if name in offline else {"modules": []} for name in names}
        return 0, json.dumps(responses), ""
