"""Publish jobs to minions, and read what the master has cached about them."""

from contextlib import ExitStack, contextmanager
from typing import Any, Dict, Iterator, List, Optional, Tuple

from metalk8s_expand.platform.salt_calls.dispatch import runs_in_salt

# A busy master never stops sending events.
MAX_EVENTS_PER_READ = 5_000
# With a timeout of zero, Salt would wait forever.
READ_TIMEOUT_S = 0.01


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
