"""The minions that the Salt master knows: their keys, commands to them, and their answers."""

from __future__ import annotations

import os
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import closing, suppress
from pathlib import Path
from typing import Any

from metalk8s_expand.clients.clock import Clock, Pending, Wait, poll_until
from metalk8s_expand.errors import DeadlineError, UnreachableError, foreign_tree

# The directories of the keys, in order of precedence.
ACCEPTED = "minions"
KEY_DIRECTORIES = (ACCEPTED, "minions_pre", "minions_rejected", "minions_denied")

FEW = 50
# Salt's default for the place of the keys.
FILES = "localfs_key"
# After ANSWER_S seconds Salt asks the minions without an answer whether the job still runs. It
# continues to wait for those that confirm it within RUNNING_S seconds.
ANSWER_S, RUNNING_S = 5, 5
# Salt itself waits without end for a job that hangs, as long as the minion says that it runs.
LIMIT_S = 60.0
# Salt's iterator of returns does not pause while there is none.
POLL_S = 0.02
NO_KEY = "the master has no accepted key of its minion"
SILENT = "its minion does not answer the master"
PING = "test.ping"
# The most minions that one job addresses.
CHUNK = 1_000
# A minion that is busy may miss one job.
ATTEMPTS = 2


class Keys:
    """The master's view of minion keys."""

    def __init__(self, opts: Mapping[str, Any]) -> None:
        self._opts = dict(opts)

    def public_key(self, minion: str) -> tuple[str, str] | None:
        """Return (directory, PEM) of the key with this exact name, or None.

        A directory is a name like ``minions_pre``. Salt would list all keys to find this one.
        """
        if self._stores_files():
            return self._key_file(minion)
        for directory, keys in self._keys().key_str(minion).items():
            if minion in keys:
                return str(directory), str(keys[minion])
        return None

    def public_keys(self, minions: Iterable[str]) -> dict[str, str]:
        """Return the PEM of each of these exact names that has a key in any directory.

        If a name has several keys, an accepted key wins.
        """
        wanted = set(minions)
        if self._stores_files():
            files = {name: self._key_file(name) for name in wanted}
            return {name: file[1] for name, file in files.items() if file}
        keys = self._keys()
        known = {name for names in keys.list_keys().values() for name in names if name in wanted}
        if not known:
            return {}
        # Salt compares every key with every name, so a long list of names is slow.
        match = sorted(known) if len(known) <= FEW else "*"
        by_directory = keys.key_str(match)
        chosen: dict[str, str] = {}
        # The accepted keys come last and replace the others.
        for directory in reversed(KEY_DIRECTORIES):
            for name, key in by_directory.get(directory, {}).items():
                if name in known:
                    chosen[str(name)] = _first(key)
        return chosen

    def accept(self, minion: str) -> bool:
        """Accept the pending key of this exact name, read it again, and return whether it is
        accepted.
        """
        self._keys().accept(match=minion)
        key = self.public_key(minion)
        return key is not None and key[0] == ACCEPTED

    def add(self, minion: str, public_key: str) -> None:
        """Store the public key of a minion that has not presented one yet, as accepted.

        The caller has made sure that no key of this name exists, and whose key it is.
        """
        keys = self._keys()
        stored = getattr(keys, "cache", None)
        # Salt 3008 and later keep keys in a cache, whose default is the same directory.
        if stored is not None and hasattr(keys, "DIR_MAP"):
            stored.store("keys", minion, {"state": "accepted", "pub": public_key})
            return
        directory = Path(self._opts["pki_dir"]) / ACCEPTED
        directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        temporary = directory / f".{minion}.new"
        temporary.write_text(public_key, encoding="ascii")
        temporary.replace(directory / minion)

    def delete(self, minion: str) -> bool:
        """Delete the keys of this exact name in all directories; return whether there was one."""
        keys = self._keys()
        found = keys.list_keys().items()
        matches = {directory: [minion] for directory, names in found if minion in names}
        if matches:
            keys.delete_key(match_dict=matches)
        return bool(matches)

    def accepted(self) -> list[str]:
        """Return the names of all accepted minions.

        Salt 3008 reads every key for its list, which takes more than a second for thousands.
        """
        if not self._stores_files():
            return list(self._keys().list_keys().get(ACCEPTED, ()))
        # As with Salt's list, a directory that is not there or may not be read has no keys.
        with suppress(OSError):
            files = os.scandir(Path(str(self._opts["pki_dir"])) / ACCEPTED)
            with files:
                return sorted(
                    file.name for file in files if file.is_file() and not file.name.startswith(".")
                )
        return []

    def _key_file(self, minion: str) -> tuple[str, str] | None:
        """Return (directory, PEM) of the key file with this name, or None."""
        if "/" in minion or minion.startswith("."):
            return None
        for directory in KEY_DIRECTORIES:
            path = Path(str(self._opts["pki_dir"])) / directory / minion
            with suppress(OSError):
                return directory, path.read_text(encoding="utf-8", errors="replace")
        return None

    def _stores_files(self) -> bool:
        """Return whether the master keeps its keys as files, as all versions do by default."""
        shared = self._opts.get("cluster_id")
        return not shared and self._opts.get("keys.cache_driver", FILES) == FILES

    def _keys(self) -> Any:
        import salt.key

        return salt.key.get_key({**self._opts, "output": "quiet"})


def _first(key: Any) -> str:
    """Return the first key: Salt 3008 keeps a list of all denied keys of one name."""
    return str(key[0] if isinstance(key, (list, tuple)) and key else key)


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
                    timeout=ANSWER_S,
                    tgt_type="list",
                    gather_job_timeout=RUNNING_S,
                )
                # An iterator that outlives its client prints a traceback on Salt 3006.
                with closing(job), suppress(DeadlineError):
                    poll_until(wait, lambda: receive(job), Clock())
        except salt.exceptions.SaltException as exc:
            raise _unreachable(chosen, exc) from exc
        return dict(foreign_tree(answers))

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


def unreached_minions(minions: Minions, names: Sequence[str]) -> dict[str, str]:
    """Return why the master does not reach each of these minions; a reached minion is left out.

    Raises UnreachableError if no master can send the job.
    """
    accepted = minions.accepted(names)
    reasons = {name: NO_KEY for name in names if name not in accepted}
    silent = silent_minions(minions, [name for name in names if name in accepted])
    return {**reasons, **dict.fromkeys(silent, SILENT)}


def silent_minions(minions: Minions, names: Sequence[str]) -> list[str]:
    """Return those of these accepted minions that answer no job.

    All minions of a chunk share one job. It takes some ten seconds if a minion is down.
    """
    silent = list(names)
    for _ in range(ATTEMPTS):
        answers: dict[str, Any] = {}
        for start in range(0, len(silent), CHUNK):
            answers.update(minions.ask(silent[start : start + CHUNK], PING, []))
        silent = [name for name in silent if answers.get(name) is not True]
    return silent
