"""Start runner jobs on the master, and read the results of any job."""

import copy
import functools
import os
import tempfile
from contextlib import suppress
from multiprocessing.connection import Pipe
from typing import Any, Dict, List, Mapping

from metalk8s_expand.platform.salt.in_process.dispatch import read_salt_release, runs_in_salt


def has_job_titles() -> bool:
    """Return whether this Salt shows the function and the ID of a job in its process's title."""
    return read_salt_release() >= 3006


@runs_in_salt
@functools.lru_cache(maxsize=None)
def protect_events_from_forks() -> None:
    """Keep each later child of this process from breaking the parent's event connections.

    Salt 3006.27 drops the connections in a child. Their finalizers then remove the sockets from the
    epoll instances that the child shares with its parent. The parent can no longer send an event
    that exceeds the socket's buffer, such as the result of a large run.
    """
    import salt.utils.event

    events = getattr(salt.utils.event.SaltEvent, "_instances", None)
    if events is None:
        return
    # One entry for each fork that has led to this process. A child never drops its entries.
    kept: List[List[object]] = []
    os.register_at_fork(
        before=lambda: kept.append([getattr(event, "pusher", None) for event in events]),
        after_in_parent=kept.pop,
    )


def _get_own_user() -> str:
    """Return the user of this process, to whom all our jobs are attributed.

    An orchestration stores the user who started it in the option ``user``. Since 3006.26, Salt
    switches to that account to call a runner or a wheel function. That fails for any other name,
    such as ``Reactor``, ``sudo_NAME`` or a login of salt-api:
    https://github.com/saltstack/salt/issues/69833 and https://github.com/saltstack/salt/issues/70251
    """
    import salt.utils.user

    return str(salt.utils.user.get_user())


@runs_in_salt
def call_runner(opts: Mapping[str, Any], function: str, keywords: Dict[str, Any]) -> Any:
    """Return the result of a runner function, without switching to an orchestration's user."""
    import salt.loader
    import salt.runner

    if "master_job_cache" in opts:
        client = salt.runner.RunnerClient({**opts, "user": _get_own_user()})
        job = client.cmd(function, kwarg=keywords, print_event=False, full_return=True)
    else:
        # On a minion of the master's host, Salt reads the master's options, with its real user.
        run = salt.loader.minion_mods(dict(opts))["saltutil.runner"]
        job = run(function, kwarg=keywords, full_return=True)
    return job.get("return") if isinstance(job, dict) else job


@runs_in_salt
class RunnerJob:
    """Starts a runner function in a forked process that outlives this one.

    ``low`` has the function's ``arg`` and ``kwarg``. Dropping this object does not affect the job.
    """

    def __init__(self, opts: Dict[str, Any], jid: str, function: str, low: Dict[str, Any]) -> None:
        client = _create_client(copy.deepcopy(opts))
        # The forked process inherits one end of the pipe, which closes when that process exits.
        self._receiver, sender = Pipe(duplex=False)
        pub = {"jid": jid, "tag": f"salt/run/{jid}"}
        try:
            client.asynchronous(function, low, user=_get_own_user(), pub=pub)
        finally:
            sender.close()
            # Early releases of Salt 3006 lack this method, and have nothing to close.
            if hasattr(client, "destroy"):
                client.destroy()

    def has_exited(self) -> bool:
        """Return whether the job's process has exited.

        This is true from the start if Salt spawned the process instead of forking it.
        """
        return self._receiver.poll()


def _create_client(opts: Dict[str, Any]) -> Any:
    import salt.runner

    if has_job_titles():
        return salt.runner.RunnerClient(opts)

    import salt.payload

    class JobFileClient(salt.runner.RunnerClient):  # type: ignore[misc]
        """Writes the file by which Salt 3008 marks a running job.

        Without it, nothing would tell which job a process runs, and a command could start a
        second deployment next to one that a killed command has left behind.

        This can go with the support for Salt 3002. Salt writes the file itself since
        https://github.com/saltstack/salt/pull/66007.
        """

        def low(self, fun: str, low: Dict[str, Any], *args: Any, **kwargs: Any) -> Any:
            jid = low["__jid__"]
            path = os.path.join(opts["cachedir"], "proc", jid)
            job = {"fun": f"runner.{fun}", "fun_args": low["arg"], "jid": jid, "pid": os.getpid()}
            # Whoever lists the jobs deletes empty files in proc, so write the file elsewhere first.
            descriptor, staged_path = tempfile.mkstemp(prefix=".job-", dir=opts["cachedir"])
            try:
                with os.fdopen(descriptor, "wb") as file:
                    file.write(salt.payload.Serial(opts).dumps(job))
                os.replace(staged_path, path)
            finally:
                # The file is still there only if the write failed.
                with suppress(OSError):
                    os.remove(staged_path)
            try:
                return super().low(fun, low, *args, **kwargs)
            finally:
                with suppress(OSError):
                    os.remove(path)

    return JobFileClient(opts)


@runs_in_salt
class JobCache:
    """The returner in which the master stores the results of jobs."""

    def __init__(self, opts: Dict[str, Any]) -> None:
        import salt.loader

        self._returners = salt.loader.returners(opts, {})
        self._name = opts["master_job_cache"]

    def read_returns(self, jid: str) -> Dict[str, Any]:
        """Return a job's returns by minion ID. There are none until it has finished."""
        return dict(self._returners[f"{self._name}.get_jid"](jid))
