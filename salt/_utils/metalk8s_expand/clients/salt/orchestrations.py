"""Orchestrations: start one as a job of the master, follow its states, and read its result.

No step of a run waits for an event of the master's bus, or fails without it.
"""

from __future__ import annotations

import copy
import hashlib
import json
import logging
import tempfile
import time
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from functools import cached_property
from multiprocessing.connection import Connection, Pipe
from pathlib import Path
from typing import Any

from metalk8s_expand.clients.salt import cache, running_jobs
from metalk8s_expand.clients.salt.pillar import PILLAR_KEY, compile_pillar
from metalk8s_expand.domain.salt.orchestration_result import begun_state
from metalk8s_expand.errors import SettingsError
from metalk8s_expand.pillar_guard.isolation import remove_guard

# The option with the text of each file, by its number: the files themselves never change, so that
# orchestrations of different nodes can use them at the same time.
OPTION = "metalk8s_expand_declarations"
# With fewer declared nodes than this, a second look at the pillar costs more than it saves.
WORTHWHILE = 100
FILE = "#!jinja|json\n{{{{ opts['{option}'][{number}] }}}}\n"
log = logging.getLogger(__name__)

# Salt sends this event when a state of an orchestration starts its job.
PREFIX, SUFFIX = "salt/run/", "args"
PACE_S = 0.2
# A busy master sends many events. The rest is read at the next look.
MOST_EVENTS = 500
# The time for one event. Without any, Salt would return before it has read what is there.
WAIT_S = 0.02
# Seconds between two looks for the result of a job.
ASK_S = 0.4
# Seconds between two listings of the running jobs, and until an unlisted job is gone.
LOOK_S, GONE_S = 3.0, 15.0
# The result of a deployment has some hundred kilobytes.
RESULT_BYTES = 1024 * 1024
# Salt looks for each of these directories of its cache, and then creates it. Of two jobs that do so
# at once, one fails.
SHARED = {"accumulator": 0o777, "proc": 0o777, "context": 0o700}
TIMEOUT_MS = 1000
# After a failed event the bus gets no events for this time: otherwise a run would wait a second
# at each step.
REST_S = 30.0


class OwnDeclaration:
    """The pillar roots of the master, in which an orchestration finds one declared node.

    Each orchestration compiles the pillar of the master, and MetalK8s's deployment hands its pillar
    on to further jobs. With thousands of declared nodes this costs more than all other work of the
    master. ``declared`` is their number. If it is small, the roots stay as they are.

    Salt takes a pillar file from the first root that has it. So the options of the orchestration
    get a root before those of the operator, with a file in place of each one that only declares
    nodes. The other files, and external pillars, stay as they are.
    """

    def __init__(self, opts: Mapping[str, Any], declared: int) -> None:
        self._opts = opts
        # Salt 3008 caches the pillar all the same, and others would get this node alone from there.
        self._narrows = declared >= WORTHWHILE and not opts.get("pillar_cache")
        self._versions: dict[Path, object] | None = None
        self._files: list[Mapping[str, Any]] = []
        self._roots: dict[str, list[str]] = {}

    def options(self, node: str) -> dict[str, Any]:
        """Return the master's options that differ for an orchestration of this node."""
        if not self._narrows:
            return {}
        if self._versions is None or _versions(self._versions) != self._versions:
            self._read()
        if not self._files:
            return {}
        texts = []
        for content in self._files:
            declared = content[PILLAR_KEY]
            nodes = {name: entry for name, entry in declared["nodes"].items() if name == node}
            texts.append(json.dumps({PILLAR_KEY: {**declared, "nodes": nodes}}))
        return {"pillar_roots": self._roots, OPTION: texts}

    def _read(self) -> None:
        """Read the pillar files, and write those that stand for them."""
        compiled = compile_pillar(self._opts)
        self._versions = _versions(compiled.files)
        files = [] if compiled.problems else list(compiled.files.items())
        found = {path: content for path, content in files if _only_declares(content)}
        self._files = list(found.values())
        self._roots = _with_first(self._opts, list(found))


def _only_declares(content: Any) -> bool:
    """Return whether a pillar file declares nodes, in data that JSON keeps, and says no more."""
    if not isinstance(content, Mapping) or content.keys() != {PILLAR_KEY}:
        return False
    declared = content[PILLAR_KEY]
    if not isinstance(declared, Mapping) or not isinstance(declared.get("nodes"), Mapping):
        return False
    try:
        return bool(json.loads(json.dumps(content)) == content)
    except (TypeError, ValueError):
        return False


def _with_first(opts: Mapping[str, Any], files: Sequence[Path]) -> dict[str, list[str]]:
    """Return the pillar roots, with a first one that has a file in place of each of these."""
    # The guard would hide the files to replace. They are known to render, so it is not needed.
    pillar_roots = remove_guard(opts["pillar_roots"])
    places = []
    for env, roots in pillar_roots.items():
        for number, file in enumerate(files):
            names = [file.relative_to(root) for root in roots if file.is_relative_to(root)]
            # In this environment another file may have the name.
            places += [(env, str(name), number) for name in names if _found(roots, name) == file]
    digest = hashlib.sha256(json.dumps(places).encode()).hexdigest()[:12]
    first = cache.directory(opts) / f"pillar-{digest}"
    for env, name, number in places:
        file = first / env / name
        cache.keep(str(file.parent), file.name, FILE.format(option=OPTION, number=number))
    return {env: [str(first / env), *roots] for env, roots in pillar_roots.items()}


def _found(roots: Iterable[str], name: Path) -> Path | None:
    """Return the file that Salt takes for this name."""
    return next((file for root in roots if (file := Path(root) / name).is_file()), None)


def _versions(files: Iterable[Path]) -> dict[Path, object]:
    """Return for each file what changes with each write."""
    found: dict[Path, object] = {}
    for path in files:
        found[path] = None
        with suppress(OSError):
            stat = path.stat()
            found[path] = (stat.st_mtime_ns, stat.st_size, stat.st_ino)
    return found


class StateEvents:
    """The states of running orchestrations as they begin, for the display alone.

    The connection to the event bus must be closed before a fork: the other process would share it.
    """

    def __init__(self, opts: Mapping[str, Any]) -> None:
        self._opts = dict(opts)
        self._bus: Any = None
        self._works = True
        self._looked = float("-inf")
        self._begun: dict[str, list[str]] = {}

    def expect(self, jid: str) -> None:
        """Keep the states of this job, which is about to start."""
        self._begun.setdefault(jid, [])

    def begun(self, jid: str) -> list[str]:
        """Return the states that have begun in a job since the last call. Never raises."""
        if self._works and time.monotonic() - self._looked >= PACE_S:
            self._looked = time.monotonic()
            try:
                self._read()
            # Salt's event library raises many exceptions, and none is a reason to stop a run.
            except Exception as exc:
                self._works = False
                log.warning("no events of states: %s: %s", type(exc).__name__, exc)
                self.close()
        names = self._begun.get(jid)
        if not names:
            return []
        self._begun[jid] = []
        return names

    def forget(self, jid: str) -> None:
        """Keep no further states of a job; close the connection after the last job."""
        self._begun.pop(jid, None)
        if not self._begun:
            self.close()

    def close(self) -> None:
        """Close the connection until the next look."""
        bus, self._bus = self._bus, None
        if bus is not None:
            try:
                bus.destroy()
            except Exception as exc:
                log.warning("the event bus was not closed: %s: %s", type(exc).__name__, exc)

    def _read(self) -> None:
        if self._bus is None:
            import salt.utils.event

            self._bus = salt.utils.event.get_master_event(
                self._opts, self._opts["sock_dir"], listen=True
            )
        for _ in range(MOST_EVENTS):
            event = self._bus.get_event(wait=WAIT_S, tag=PREFIX, full=True)
            if event is None:
                return
            jid, _, rest = str(event["tag"]).removeprefix(PREFIX).partition("/")
            name = begun_state(event.get("data")) if rest == SUFFIX else ""
            if name and jid in self._begun:
                self._begun[jid].append(name)


def prepare_ssh(opts: Mapping[str, Any]) -> None:
    """Create salt-ssh's key and the files that it sends to every host (thin, modules).

    Several salt-ssh processes would write the same files at once. A process that finds a partial
    file sends it, and the host then returns no answer.
    """
    import salt.client.ssh
    import salt.client.ssh.shell
    import salt.fileclient
    import salt.utils.thin

    own = copy.deepcopy(dict(opts))
    # With this option salt-ssh would rely on the master's maintenance process, which updates the
    # file servers for processes of the master only.
    own.pop("__fs_update", None)
    ensure_roster_file(own)
    key = Path(own.get("ssh_priv") or Path(own["pki_dir"]) / "ssh" / "salt-ssh.rsa")
    if not key.is_file():
        salt.client.ssh.shell.gen_key(str(key))
    salt.utils.thin.gen_thin(
        own["cachedir"],
        extra_mods=own.get("thin_extra_mods"),
        overwrite=own.get("regen_thin", False),
        extended_cfg=own.get("ssh_ext_alternatives"),
    )
    salt.client.ssh.mod_data(salt.fileclient.FSClient(own))


def ensure_roster_file(opts: Mapping[str, Any]) -> None:
    """Create an empty roster file if there is none.

    salt-ssh opens this file, whatever the roster, if the name of its target resolves. It fails
    without the file, which no package installs in MetalK8s's container.
    """
    path = Path(opts.get("roster_file") or Path(opts.get("config_dir", "/etc/salt")) / "roster")
    try:
        with path.open("x", encoding="utf-8") as file:
            file.write("{}\n")
    except FileExistsError:
        return
    except OSError as error:
        log.warning("%s cannot be created, and salt-ssh may need it: %s", path, error.strerror)


def ensure_results_are_kept(opts: Mapping[str, Any]) -> None:
    """Raise SettingsError if the master cannot store the result of a job.

    Without its result, a deployment that succeeded looks like one that was killed.
    """
    if opts["master_job_cache"] != "local_cache":
        return
    directory = Path(str(opts["cachedir"])) / "jobs"
    try:
        directory.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryFile(dir=directory) as file:
            file.write(bytes(RESULT_BYTES))
    except OSError as error:
        raise SettingsError(
            f"the master cannot store results of jobs in {directory}: {error.strerror}, so nothing"
            " was started",
            hint=f"free space and inodes there (df -h {directory}; df -i {directory})",
        ) from error


class Orchestrations:
    """``state.orchestrate`` jobs, each in its own process that outlives its starter.

    Only one thread may use an object: Salt forks to start a job, which is unsafe with threads.
    ``declared`` is the number of nodes in the pillar. If it is large, an orchestration sees the
    declaration of its own node alone.
    """

    def __init__(self, opts: Mapping[str, Any], declared: int = 0) -> None:
        # The result is read from the master's own cache. With these options a master keeps none, or
        # leaves it to the minions, of which an orchestration has none. A cached pillar may lack the
        # new node and, on Salt 3006, lacks the arguments of the orchestration.
        self._opts = {**opts, "job_cache": True, "ext_job_cache": "", "pillar_cache": False}
        self._own = OwnDeclaration(opts, declared)
        self._asked: dict[str, float] = {}
        self._returned: dict[str, Any] = {}
        self._seen: dict[str, float] = {}
        self._pipes: dict[str, Connection] = {}
        self._looked = 0.0
        self._events = StateEvents(opts)

    def new(self) -> str:
        """Return the ID of the next job."""
        import salt.utils.jid

        return str(salt.utils.jid.gen_jid(self._opts))

    def start(
        self,
        jid: str,
        sls: str,
        saltenv: str,
        pillar: Mapping[str, Any],
        exclude: Sequence[str] = (),
    ) -> None:
        """Start an orchestration, which continues to run when this process ends.

        ``exclude`` are the IDs of states to leave out.
        """
        import salt.runner

        for name, mode in SHARED.items():
            # If the job needs a directory that cannot be made, its result says so.
            with suppress(OSError):
                (Path(str(self._opts["cachedir"])) / name).mkdir(mode)
        self._events.close()
        self._events.expect(jid)
        node = str((pillar.get("orchestrate") or {}).get("node_name", ""))
        options = {**self._opts, **self._own.options(node)}
        client = salt.runner.RunnerClient(copy.deepcopy(options))
        keywords: dict[str, Any] = {
            "saltenv": saltenv,
            "pillar": dict(pillar),
            "orchestration_jid": jid,
        }
        if exclude:
            keywords["exclude"] = [{"id": state_id} for state_id in exclude]
        low = {"arg": [sls], "kwarg": keywords}
        pub = {"jid": jid, "tag": f"salt/run/{jid}"}
        # The forked process inherits one end of the pipe, which closes when that process ends.
        ours, theirs = Pipe(duplex=False)
        try:
            client.asynchronous("state.orchestrate", low, user=PILLAR_KEY, pub=pub)
        finally:
            theirs.close()
            # The first versions of Salt 3006 have no such function and nothing to close.
            getattr(client, "destroy", lambda: None)()
        # A process that Salt has spawned inherits nothing, so a closed pipe proves nothing here.
        if not ours.poll():
            self._pipes[jid] = ours
        self._asked[jid] = time.monotonic()

    def result(self, jid: str) -> Any:
        """Return the job's result, or None while it runs.

        The source is the job cache, because an event can be lost.
        """
        if jid not in self._returned and time.monotonic() - self._asked.get(jid, 0.0) > ASK_S:
            self._asked[jid] = time.monotonic()
            cached = self._cached(jid)
            if cached is not None:
                self._returned[jid] = cached
                self._pipes.pop(jid, None)
        return self._returned.get(jid)

    def begun_states(self, jid: str) -> list[str]:
        """Return the names of the states that have begun since the last call, as events say."""
        return self._events.begun(jid)

    def forget_states(self, jid: str) -> None:
        """Read no further events of a job."""
        self._events.forget(jid)

    def is_running(self, jid: str) -> bool:
        """Return whether the process of a job that has returned nothing still runs."""
        return jid not in self._returned and any(
            runner.does(jid) for runner in running_jobs.running(self._opts)
        )

    def is_dead(self, jid: str) -> bool:
        """Return whether the job's process is gone for some seconds without a result."""
        moment = time.monotonic()
        if moment - self._looked > LOOK_S:
            self._looked = moment
            running = running_jobs.running(self._opts)
            for job in self._asked:
                if any(runner.does(job) for runner in running):
                    self._seen[job] = moment
        if jid in self._pipes and self._pipes[jid].poll():
            # The process may have ended before any listing showed it.
            self._pipes.pop(jid).close()
            self._seen.setdefault(jid, moment)
        gone = moment - self._seen.get(jid, moment) > GONE_S
        return gone and self._cached(jid) is None

    @cached_property
    def _returners(self) -> Any:
        import salt.loader

        return salt.loader.returners(dict(self._opts), {})

    def _cached(self, jid: str) -> Any:
        returns = self._returners[f"{self._opts['master_job_cache']}.get_jid"](jid)
        for value in returns.values():
            answer = value.get("return", value) if isinstance(value, dict) else value
            return answer.get("return", answer) if isinstance(answer, dict) else answer
        return None


class Bus:
    """The event bus of this master, for consumers that follow a run."""

    def __init__(self, opts: Mapping[str, Any]) -> None:
        self._opts = dict(opts)
        self._rests_until = 0.0

    def fire(self, tag: str, payload: Mapping[str, Any]) -> bool:
        """Send an event and return whether the bus accepted it. Never raises."""
        if time.monotonic() < self._rests_until:
            return False
        import salt.utils.event

        try:
            # A run may last longer than the master process, so each event has its own connection.
            with salt.utils.event.get_master_event(
                self._opts, self._opts["sock_dir"], listen=False
            ) as event:
                taken = bool(event.fire_event(dict(payload), tag, timeout=TIMEOUT_MS))
        # Salt's event library raises many exceptions, and none of them is a reason to stop a run.
        except Exception as exc:
            log.warning("the event %s was not sent: %s: %s", tag, type(exc).__name__, exc)
            taken = False
        if not taken:
            self._rests_until = time.monotonic() + REST_S
        return taken
