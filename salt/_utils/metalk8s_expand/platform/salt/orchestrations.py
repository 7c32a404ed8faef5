"""Start orchestrations as jobs of the master, and read their results."""

from __future__ import annotations

import logging
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from functools import cached_property
from pathlib import Path
from typing import Any

from metalk8s_expand.platform.child_process import ensure_can_fork
from metalk8s_expand.platform.salt import (
    generated_sls,
    no_op_states,
    orchestration_result,
    presence,
    running_jobs,
)
from metalk8s_expand.platform.salt.event_bus import StateEvents
from metalk8s_expand.platform.salt.pillar_overlay import PillarOverlay
from metalk8s_expand.platform.salt.salt_ssh import ROSTER_SLS, ROSTER_SOURCE
from metalk8s_expand.platform.salt.saltenv import clear_inherited_pillarenv
from metalk8s_expand.platform.salt_calls.runners import JobCache, RunnerJob, generate_job_id
from metalk8s_expand.platform.sanitize import sanitize

log = logging.getLogger(__name__)


# The minimum interval between two reads of a job's result from the job cache.
RESULT_POLL_INTERVAL_S = 0.4
PROCESS_SCAN_INTERVAL_S = 3.0
# A job counts as dead once its process has been missing for this long without a result.
DEAD_JOB_GRACE_S = 15.0
# Salt checks whether these directories exist and then creates them, so concurrent jobs can race
# and fail. We create them first, with these modes. As of Salt 3008.3, see for example
# ``get_accumulator_dir`` in salt/state.py.
SHARED_CACHE_DIRECTORIES = {"accumulator": 0o777, "proc": 0o777, "context": 0o700}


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
        self._last_polled: dict[str, float] = {}
        self._results: dict[str, Any] = {}
        self._last_seen: dict[str, float] = {}
        # The jobs whose processes are watched for their exit.
        self._watched: dict[str, RunnerJob] = {}
        self._last_scan = 0.0
        self._events = StateEvents(opts)

    def generate_job_id(self) -> str:
        return generate_job_id(self._opts)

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
                (Path(str(self._opts["cachedir"])) / name).mkdir(mode)
        self._events.close()
        self._events.expect(jid)
        orchestrate = pillar.get("orchestrate") or {}
        node = str(orchestrate.get("node_name", ""))
        options = {**self._opts, **self._overlay.options(node)}
        job_pillar = dict(pillar)
        mods = [ROSTER_SLS, sls]
        generated_sls.store(self._opts, ROSTER_SLS, ROSTER_SOURCE)
        if no_ops or no_op_states.OVERRIDES_KEY in orchestrate:
            mods = [ROSTER_SLS, presence.SLS, sls, no_op_states.SLS]
            generated_sls.store(self._opts, presence.SLS, presence.SOURCE)
            generated_sls.store(self._opts, no_op_states.SLS, no_op_states.SOURCE)
            job_pillar[no_op_states.PILLAR_KEY] = list(no_ops)
        options.update(generated_sls.build_options(self._opts, saltenv))
        keywords = {"saltenv": saltenv, "pillar": job_pillar, "orchestration_jid": jid}
        job = RunnerJob(options, jid, "state.orchestrate", {"arg": [mods], "kwarg": keywords})
        place = f"{sanitize(saltenv)}, node {sanitize(node) or 'none'}"
        log.debug("Salt: started job %s: %s in %s", jid, sls, place)
        # A process that Salt has spawned instead of forked cannot be watched.
        if not job.has_exited():
            self._watched[jid] = job
        self._last_polled[jid] = time.monotonic()

    def result(self, jid: str) -> Any:
        """Return the job's result, or None while it is running.

        This reads the job cache, because a return event can be lost.
        """
        is_due = time.monotonic() - self._last_polled.get(jid, 0.0) > RESULT_POLL_INTERVAL_S
        if is_due and jid not in self._results:
            self._last_polled[jid] = time.monotonic()
            cached = self._read_job_cache(jid)
            if cached is not None:
                log.debug("Salt: job %s has returned", jid)
                orchestration_result.restore_ssh_output(cached, self._read_job_cache)
                self._results[jid] = cached
                self._watched.pop(jid, None)
        return self._results.get(jid)

    def pop_started_states(self, jid: str) -> list[str]:
        return self._events.pop_started(jid)

    def forget_states(self, jid: str) -> None:
        self._events.forget(jid)

    def is_running(self, jid: str) -> bool:
        return jid not in self._results and any(
            runner.runs_job(jid) for runner in running_jobs.list_runners(self._opts)
        )

    def is_dead(self, jid: str) -> bool:
        """Return whether the job's process has disappeared without leaving a result.

        Call this repeatedly. It returns True only after the process has been missing for
        ``DEAD_JOB_GRACE_S``, because the result may still be on its way to the job cache.
        """
        now = time.monotonic()
        if now - self._last_scan > PROCESS_SCAN_INTERVAL_S:
            self._last_scan = now
            running = running_jobs.list_runners(self._opts)
            for job in self._last_polled:
                if any(runner.runs_job(job) for runner in running):
                    self._last_seen[job] = now
        if jid in self._watched and self._watched[jid].has_exited():
            # The process may have exited before any scan saw it.
            log.debug("Salt: the process of job %s has exited", jid)
            self._watched.pop(jid).close()
            self._last_seen.setdefault(jid, now)
        is_gone = now - self._last_seen.get(jid, now) > DEAD_JOB_GRACE_S
        return is_gone and self._read_job_cache(jid) is None

    @cached_property
    def _job_cache(self) -> JobCache:
        return JobCache(dict(self._opts))

    def _read_job_cache(self, jid: str) -> Any:
        for value in self._job_cache.read_returns(jid).values():
            # The job cache and the runner client each wrap the result in a "return" key.
            return _unwrap_return(_unwrap_return(value))
        return None


def _unwrap_return(value: object) -> object:
    return value.get("return", value) if isinstance(value, dict) else value
