"""Start orchestrations as jobs of the master, and read their results."""

from __future__ import annotations

import copy
import tempfile
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from functools import cached_property
from multiprocessing.connection import Connection, Pipe
from pathlib import Path
from typing import Any

from metalk8s_expand.clients.salt import running_jobs
from metalk8s_expand.clients.salt.pillar import PILLAR_KEY
from metalk8s_expand.clients.salt.pillar_overlay import PillarOverlay
from metalk8s_expand.clients.salt.state_events import StateEvents
from metalk8s_expand.errors import SettingsError

# Seconds between two looks for the result of a job.
ASK_S = 0.4
# Seconds between two listings of the running jobs, and until an unlisted job is gone.
LOOK_S = 3.0
GONE_S = 15.0
# The result of a deployment has some hundred kilobytes.
RESULT_BYTES = 1024 * 1024
# Salt looks for each of these directories of its cache, and then creates it. Of two jobs that do so
# at once, one fails.
SHARED = {"accumulator": 0o777, "proc": 0o777, "context": 0o700}


def ensure_job_cache_has_space(opts: Mapping[str, Any]) -> None:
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
        self._own = PillarOverlay(opts, declared)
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
            runner.does(jid) for runner in running_jobs.list_runners(self._opts)
        )

    def is_dead(self, jid: str) -> bool:
        """Return whether the job's process is gone for some seconds without a result."""
        moment = time.monotonic()
        if moment - self._looked > LOOK_S:
            self._looked = moment
            running = running_jobs.list_runners(self._opts)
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
