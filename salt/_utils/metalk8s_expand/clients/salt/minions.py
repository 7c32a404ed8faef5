"""Run jobs on minions and collect their returns."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import closing, suppress
from typing import Any

from metalk8s_expand.clients.clock import Clock, Pending, Wait, poll_until
from metalk8s_expand.clients.salt.keys import Keys
from metalk8s_expand.errors import DeadlineError, UnreachableError
from metalk8s_expand.sanitize import sanitize_json

# After ANSWER_S seconds Salt asks the minions without an answer whether the job still runs. It
# continues to wait for those that confirm it within RUNNING_S seconds.
RESPONSE_TIMEOUT_S = 5
RUNNING_S = 5
# Salt itself waits without end for a job that hangs, as long as the minion says that it runs.
LIMIT_S = 60.0
# Salt's iterator of returns does not pause while there is none.
POLL_S = 0.02
NO_KEY = "the master has no accepted key of its minion"
NO_RESPONSE = "its minion does not answer the master"
PING = "test.ping"
# The most minions that one job addresses.
BATCH_SIZE = 1_000
# A minion that is busy may miss one job.
ATTEMPTS = 2


class Minions:
    """The minions as the master sees them."""

    def __init__(self, opts: Mapping[str, Any]) -> None:
        self._opts = dict(opts)

    def ping(self, minion: str) -> bool:
        """Return whether the minion answers within about four seconds.

        Raises UnreachableError when the master does not send the job in time.
        """
        import salt.client
        import salt.exceptions

        # Read the options from the file: the states of an orchestration get the options of a
        # minion, and with these the master finds no minions.
        try:
            with salt.client.get_local_client(c_path=str(self._opts["conf_file"])) as client:
                # By default Salt waits ten more seconds to ask a minion that is not there yet
                # whether the job still runs.
                answer = client.cmd(minion, PING, timeout=2, tgt_type="list", gather_job_timeout=1)
        except salt.exceptions.SaltException as exc:
            raise _unreachable([minion], exc) from exc
        return answer.get(minion) is True

    def accepted(self, names: Iterable[str] | None = None) -> set[str]:
        """Return those of these minions whose keys the master has accepted, or all of them."""
        known = set(Keys(self._opts).accepted())
        return known if names is None else known.intersection(names)

    def ask(
        self,
        minions: Iterable[str],
        function: str,
        arguments: Sequence[Any],
        limit_s: float = LIMIT_S,
    ) -> dict[str, Any]:
        """Run one job on those of the minions that are accepted, and return the answers by minion.

        An answer may be an error text of Salt. A minion that has not answered has no entry. Salt
        does not wait for a minion that has not answered after some seconds and does not know the
        job. The call therefore takes as long as the function, plus some seconds, and at most
        ``limit_s`` seconds: a job that hangs on one minion continues there. Control characters of
        the answers are escapes. Raises UnreachableError when no master can send the job.
        """
        import salt.client
        import salt.exceptions

        accepted = self.accepted()
        chosen = [minion for minion in minions if minion in accepted]
        if not chosen:
            # Salt would print on stdout that no minion matched.
            return {}
        answers: dict[str, Any] = {}

        def receive(job: Iterator[Any]) -> Pending | None:
            for returned in job:
                if returned is None:
                    return Pending(())
                for minion, answer in (returned if isinstance(returned, Mapping) else {}).items():
                    if minion in chosen and isinstance(answer, Mapping) and "ret" in answer:
                        answers[minion] = answer["ret"]
                # Salt would look for further events before it ends.
                if len(answers) == len(chosen):
                    break
            return None

        wait = Wait(f"the answers to {function}", limit_s, interval=POLL_S)
        try:
            with salt.client.get_local_client(c_path=str(self._opts["conf_file"])) as client:
                job = client.cmd_iter_no_block(
                    chosen,
                    function,
                    arg=list(arguments),
                    timeout=RESPONSE_TIMEOUT_S,
                    tgt_type="list",
                    gather_job_timeout=RUNNING_S,
                )
                # An iterator that outlives its client prints a traceback on Salt 3006.
                with closing(job), suppress(DeadlineError):
                    poll_until(wait, lambda: receive(job), Clock())
        except salt.exceptions.SaltException as exc:
            raise _unreachable(chosen, exc) from exc
        return dict(sanitize_json(answers))

    def grains(self, minions: Iterable[str]) -> Iterator[tuple[str, Mapping[str, Any]]]:
        """Yield the last grains of each minion in the master's cache; a minion can report any
        value.
        """
        import salt.cache

        if not self._opts.get("minion_data_cache", False):
            return
        cache = salt.cache.factory(dict(self._opts))
        for minion in minions:
            # Salt 3008 and later have one cache bank, older versions have one for each minion.
            grains = cache.fetch("grains", minion) or (
                cache.fetch(f"minions/{minion}", "data") or {}
            ).get("grains")
            if isinstance(grains, dict) and grains:
                yield minion, grains


def _unreachable(minions: Sequence[str], exc: Exception) -> UnreachableError:
    return UnreachableError(
        f"the Salt master cannot contact {', '.join(minions)}: {exc}",
        hint="check that salt-master runs, and that this command runs as its user",
        log="/var/log/salt/master",
    )


def find_unreachable_minions(minions: Minions, names: Sequence[str]) -> dict[str, str]:
    """Return why the master does not reach each of these minions; a reached minion is left out.

    Raises UnreachableError if no master can send the job.
    """
    accepted = minions.accepted(names)
    reasons = {name: NO_KEY for name in names if name not in accepted}
    silent = find_unresponsive_minions(minions, [name for name in names if name in accepted])
    return {**reasons, **dict.fromkeys(silent, NO_RESPONSE)}


def find_unresponsive_minions(minions: Minions, names: Sequence[str]) -> list[str]:
    """Return those of these accepted minions that answer no job.

    All minions of a chunk share one job. It takes some ten seconds if a minion is down.
    """
    silent = list(names)
    for _ in range(ATTEMPTS):
        answers: dict[str, Any] = {}
        for start in range(0, len(silent), BATCH_SIZE):
            answers.update(minions.ask(silent[start : start + BATCH_SIZE], PING, []))
        silent = [name for name in silent if answers.get(name) is not True]
    return silent
