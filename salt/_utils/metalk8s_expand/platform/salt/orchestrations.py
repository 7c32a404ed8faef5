"""Start orchestrations as jobs of the master, and read their results."""

from __future__ import annotations

import logging
import time
from collections import defaultdict
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from typing import Any

from metalk8s_expand.platform.child_process import ensure_can_fork
from metalk8s_expand.platform.salt import generated_sls, no_op_states, presence, running_jobs
from metalk8s_expand.platform.salt.event_bus import StateEvents
from metalk8s_expand.platform.salt.in_process.dispatch import bind
from metalk8s_expand.platform.salt.in_process.runners import JobCache, RunnerJob
from metalk8s_expand.platform.salt.orchestration_result import restore_ssh_output
from metalk8s_expand.platform.salt.pillar_overlay import PillarOverlay
from metalk8s_expand.platform.salt.salt_ssh import ROSTER_SLS, ROSTER_SOURCE
from metalk8s_expand.platform.salt.saltenv import clear_inherited_pillarenv
from metalk8s_expand.platform.sanitize import sanitize

log = logging.getLogger(__name__)

RESULT_POLL_INTERVAL_S = 0.4
PROCESS_SCAN_INTERVAL_S = 3.0
# The result of a job whose process has ended may still be on its way to the job cache.
DEAD_JOB_GRACE_S = 15.0
# Salt checks whether these directories exist and then creates them, so concurrent jobs can race
# and fail. We create them first, with these modes. As of Salt 3008.3, see for example
# ``get_accumulator_dir`` in salt/state.py.
SHARED_CACHE_DIRECTORIES = {"accumulator": 0o777, "proc": 0o777, "context": 0o700}


@dataclass
class _Job:
    # Only set while we watch for its exit.
    process: RunnerJob | None = None
    polled_at: float = 0.0
    # When its process was last known to exist.
    seen_at: float = float("inf")
    result: Any = None


class Orchestrations:
    """Runs ``state.orchestrate`` jobs, each in a separate process that outlives this one.

    Not thread-safe: Salt forks to start a job. ``declared`` is the number of declared nodes.
    """

    def __init__(self, opts: Mapping[str, Any], declared: int = 0) -> None:
        # Results are read from the master's job cache, so that must be enabled. ``ext_job_cache``
        # would leave storing them to minions, but an orchestration runs on the master. A cached
        # pillar may lack the new node and, on Salt 3006, lacks the orchestration's arguments.
        self._opts = clear_inherited_pillarenv(opts)
        self._opts.update(job_cache=True, ext_job_cache="", pillar_cache=False)
        self._overlay = PillarOverlay(opts, declared)
        self._events = StateEvents(opts)
        self._jobs: defaultdict[str, _Job] = defaultdict(_Job)
        self._scanned_at = 0.0

    def generate_job_id(self) -> str:
        return str(bind("salt.utils.jid.gen_jid")(self._opts))

    def start(
        self,
        jid: str,
        sls: str,
        saltenv: str,
        pillar: Mapping[str, Any],
        no_ops: Sequence[str] = (),
    ) -> None:
        """``no_ops`` lists the IDs of states that must succeed without doing anything."""
        ensure_can_fork()
        for name, mode in SHARED_CACHE_DIRECTORIES.items():
            # If the job needs a directory that cannot be created, it will report that itself.
            with suppress(OSError):
                Path(self._opts["cachedir"], name).mkdir(mode)
        self._events.expect(jid)
        orchestrate = pillar.get("orchestrate") or {}
        mods = [ROSTER_SLS, sls]
        generated_sls.store(self._opts, ROSTER_SLS, ROSTER_SOURCE)
        if no_ops or no_op_states.OVERRIDES_KEY in orchestrate:
            mods = [ROSTER_SLS, presence.SLS, sls, no_op_states.SLS]
            generated_sls.store(self._opts, presence.SLS, presence.SOURCE)
            generated_sls.store(self._opts, no_op_states.SLS, no_op_states.SOURCE)
            pillar = {**pillar, no_op_states.PILLAR_KEY: list(no_ops)}
        node = str(orchestrate.get("node_name", ""))
        options = self._opts | self._overlay.options(node)
        options |= generated_sls.build_options(self._opts, saltenv)
        keywords = {"saltenv": saltenv, "pillar": dict(pillar), "orchestration_jid": jid}
        process = RunnerJob(options, jid, "state.orchestrate", {"arg": [mods], "kwarg": keywords})
        log.debug("Salt: started job %s: %s", jid, sanitize(f"{sls} in {saltenv}, node {node}"))
        # A process that Salt has spawned instead of forked cannot be watched.
        self._jobs[jid] = _Job(None if process.has_exited() else process, time.monotonic())

    def result(self, jid: str) -> Any:
        """Return the job's result, or None. It comes from the job cache: an event can be lost."""
        job = self._jobs[jid]
        if job.result is None and time.monotonic() - job.polled_at > RESULT_POLL_INTERVAL_S:
            job.polled_at = time.monotonic()
            if (result := self._read_job_cache(jid)) is not None:
                log.debug("Salt: job %s has returned", jid)
                restore_ssh_output(result, self._read_job_cache)
                job.result, job.process = result, None
        return job.result

    def pop_started_states(self, jid: str) -> list[str]:
        return self._events.pop_started(jid)

    def forget_states(self, jid: str) -> None:
        self._events.forget(jid)

    def is_running(self, jid: str) -> bool:
        return self._jobs[jid].result is None and any(
            runner.runs_job(jid) for runner in running_jobs.list_runners(self._opts)
        )

    def is_dead(self, jid: str) -> bool:
        """Return whether the job's process has disappeared without a result. Call it repeatedly."""
        now = time.monotonic()
        if now - self._scanned_at > PROCESS_SCAN_INTERVAL_S:
            self._scanned_at = now
            runners = running_jobs.list_runners(self._opts)
            for each in self._jobs:
                if any(runner.runs_job(each) for runner in runners):
                    self._jobs[each].seen_at = now
        job = self._jobs[jid]
        if job.process is not None and job.process.has_exited():
            log.debug("Salt: the process of job %s has exited", jid)
            # It may have exited before any scan saw it.
            job.process, job.seen_at = None, min(job.seen_at, now)
        return now - job.seen_at > DEAD_JOB_GRACE_S and self._read_job_cache(jid) is None

    @cached_property
    def _job_cache(self) -> JobCache:
        return JobCache(dict(self._opts))

    def _read_job_cache(self, jid: str) -> Any:
        value = next(iter(self._job_cache.read_returns(jid).values()), None)
        # The job cache and the runner client each wrap the result in a "return" key.
        for _ in range(2):
            value = value.get("return", value) if isinstance(value, dict) else value
        return value
