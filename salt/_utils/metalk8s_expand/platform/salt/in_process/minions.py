"""Publish jobs to minions with Salt's client, and read what the master has cached about them."""

from contextlib import ExitStack
from typing import Any, Dict, List, Optional, Tuple

from metalk8s_expand.platform.salt.in_process.dispatch import runs_in_salt

# A busy master never stops sending events.
MAX_EVENTS_PER_READ = 5_000
# With a timeout of zero, Salt would wait forever.
READ_TIMEOUT_S = 0.01


def _open_client(conf_file: str, resources: ExitStack) -> Any:
    import salt.client

    # Load the options from the file. Inside an orchestration, ``__opts__`` are those of a minion,
    # and no target would match with them.
    client = salt.client.get_local_client(c_path=conf_file)
    if hasattr(client, "__enter__"):
        return resources.enter_context(client)
    # The client of Salt 3002 is not a context manager.
    resources.callback(client.event.destroy)
    return client


@runs_in_salt
class MinionJob:
    """A job that Salt follows until each minion has returned or fallen silent. Close it.

    The first ``poll`` publishes it. ``timeouts`` are keywords of ``cmd_iter_no_block``.
    """

    def __init__(
        self, conf_file: str, minions: List[str], function: str, arguments: Any, **timeouts: int
    ) -> None:
        with ExitStack() as resources:
            self._events = _open_client(conf_file, resources).cmd_iter_no_block(
                minions, function, arg=arguments, tgt_type="list", **timeouts
            )
            # An iterator that outlives its client prints a traceback on Salt 3006.
            resources.callback(self._events.close)
            self._resources = resources.pop_all()

    def poll(self) -> Optional[Dict[str, Any]]:
        """Return a minion's return by its name, {} if none has arrived, or None at the end."""
        event = next(self._events, StopIteration)
        if event is StopIteration:
            return None
        return event if isinstance(event, dict) else {}

    def close(self) -> None:
        self._resources.close()


@runs_in_salt
class JobReturns:
    """Publishes a job, and reads its returns from the event bus. Close it.

    Salt's own iterators stop once each minion ID has returned, which would hide a second machine.
    ``timeout_s`` limits each request to the master. None stands for its configured timeout.
    """

    def __init__(
        self, conf_file: str, minions: List[str], function: str, args: Any, timeout_s: Optional[int]
    ) -> None:
        with ExitStack() as resources:
            self._client = _open_client(conf_file, resources)
            job = self._client.run_job(
                minions, function, args, tgt_type="list", timeout=timeout_s, listen=True
            )
            self._job_id = str(job.get("jid"))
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
            event = self._client.event.get_event(wait=READ_TIMEOUT_S, full=True)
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


@runs_in_salt
class GrainsCache:
    """Reads grains without copying the pillar, which the master caches in the same entry."""

    def __init__(self, opts: Dict[str, Any]) -> None:
        import salt.cache

        self._cache = salt.cache.factory(opts)

    def read(self, minion: str) -> object:
        # Salt 3008 and later use one cache bank. Older versions have one per minion.
        grains = self._cache.fetch("grains", minion)
        return grains or (self._cache.fetch(f"minions/{minion}", "data") or {}).get("grains")
