"""Start jobs on the master and on minions, and read what the master has cached about them."""

import copy
import functools
import os
import tempfile
from contextlib import ExitStack, contextmanager, suppress
from multiprocessing.connection import Pipe
from typing import Any, Dict, Iterator, List, Mapping, Optional, Tuple

from metalk8s_expand.platform.salt_calls.dispatch import runs_in_salt

FIRST_SALT_WITH_JOB_TITLES = 3006

# A busy master never stops sending events.
MAX_EVENTS_PER_READ = 5_000
# With a timeout of zero, Salt would wait forever.
READ_TIMEOUT_S = 0.01


def has_job_titles() -> bool:
    """Return whether this Salt shows the function and the ID of a job in its process's title."""
    # The shim provides ``salt.version`` in the child process, so this needs no ``runs_in_salt``.
    import salt.version

    return bool(salt.version.__version_info__[0] >= FIRST_SALT_WITH_JOB_TITLES)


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


@runs_in_salt
def generate_job_id(opts: Dict[str, Any]) -> str:
    import salt.utils.jid

    return str(salt.utils.jid.gen_jid(opts))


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

    ``low`` has the function's ``arg`` and ``kwarg``.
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

    def close(self) -> None:
        """Stop watching the process, which keeps running."""
        self._receiver.close()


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
def list_job_files(opts: Dict[str, Any]) -> List[Dict[str, Any]]:
    """Return the ``fun``, ``fun_args``, ``jid`` and ``pid`` of each running job that has a file."""
    import salt.utils.master

    return list(salt.utils.master.get_running_jobs(opts))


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


@runs_in_salt
class MinionJob:
    """A job on a list of minions. The first ``poll`` publishes it. The caller must ``close`` it."""

    def __init__(
        self,
        conf_file: str,
        minions: List[str],
        function: str,
        arguments: List[Any],
        timeout_s: int,
        gather_job_timeout_s: int,
    ) -> None:
        with ExitStack() as resources:
            client = resources.enter_context(_open_client(conf_file))
            self._events = client.cmd_iter_no_block(
                minions,
                function,
                arg=arguments,
                timeout=timeout_s,
                tgt_type="list",
                gather_job_timeout=gather_job_timeout_s,
            )
            # An iterator that outlives its client prints a traceback on Salt 3006.
            resources.callback(self._events.close)
            self._resources = resources.pop_all()

    def poll(self) -> Tuple[bool, Any]:
        """Return ``(has_finished, event)`` without waiting.

        The event maps a minion's name to its return. It is None if nothing has arrived, or if the
        job has finished.
        """
        try:
            return False, next(self._events)
        except StopIteration:
            return True, None

    def close(self) -> None:
        self._resources.close()


@runs_in_salt
class JobReturns:
    """Publishes a job, and reads its returns. The caller must ``close`` it.

    Salt's own iterators stop once each minion ID has returned, which would hide a second machine.
    ``timeout_s`` limits each request to the master. None stands for its configured timeout.
    """

    def __init__(
        self,
        conf_file: str,
        minions: List[str],
        function: str,
        arguments: List[Any],
        timeout_s: Optional[int],
    ) -> None:
        with ExitStack() as resources:
            client = resources.enter_context(_open_client(conf_file))
            job = client.run_job(
                minions, function, arguments, tgt_type="list", timeout=timeout_s, listen=True
            )
            self._job_id = str(job.get("jid"))
            self._bus = client.event
            self._resources = resources.pop_all()

    def get_job_id(self) -> str:
        return self._job_id

    def read(self, awaited: List[str]) -> List[Tuple[str, Any, str]]:
        """Return the minion ID, value and timestamp of each return since the last call.

        If ``awaited`` names minions, the returns after theirs are left for the next call.
        """
        returns = []
        missing = set(awaited)
        for _ in range(MAX_EVENTS_PER_READ):
            # With a tag, Salt's None would not tell an empty queue from one with other events.
            event = self._bus.get_event(wait=READ_TIMEOUT_S, full=True)
            if event is None:
                break
            if event["tag"].startswith(f"salt/job/{self._job_id}/ret/"):
                data = event["data"]
                minion = str(data.get("id"))
                returns.append((minion, data.get("return"), str(data.get("_stamp"))))
                missing.discard(minion)
                if awaited and not missing:
                    break
        return returns

    def close(self) -> None:
        self._resources.close()


@contextmanager
def _open_client(conf_file: str) -> Iterator[Any]:
    import salt.client

    # Load the options from the file. Inside an orchestration, ``__opts__`` are those of a minion,
    # and no target would match with them.
    client = salt.client.get_local_client(c_path=conf_file)
    if hasattr(client, "__enter__"):
        with client as opened:
            yield opened
        return
    # The client of Salt 3002 is not a context manager.
    try:
        yield client
    finally:
        client.event.destroy()


@runs_in_salt
class MinionCache:
    """The master's cache of the data that minions have sent."""

    def __init__(self, opts: Dict[str, Any]) -> None:
        import salt.cache

        self._cache = salt.cache.factory(opts)

    def read_grains(self, minion: str) -> Optional[Any]:
        """Return what is cached as a minion's grains. A minion can have sent any value."""
        # Salt 3008 and later use one cache bank. Older versions have one per minion.
        grains = self._cache.fetch("grains", minion)
        if grains:
            return grains
        minion_data = self._cache.fetch(f"minions/{minion}", "data") or {}
        return minion_data.get("grains")
