"""Tests of keys, grains and commands with Salt's real files; the minions are fakes."""

from __future__ import annotations

import itertools
import time
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any

import mock
import pytest
import salt.cache
import salt.config
import salt.exceptions

from metalk8s_expand.platform.errors import UnreachableError
from metalk8s_expand.platform.salt import cache
from metalk8s_expand.platform.salt.keys import KEY_DIRECTORIES, Keys
from metalk8s_expand.platform.salt.master import read_master_key
from metalk8s_expand.platform.salt.minions import Minions
from tests.timing import GENEROUS_S

Options = dict[str, Any]


@pytest.fixture
def opts(tmp_path: Path) -> Options:
    """Return the options of a master without keys and cache."""
    found: Options = salt.config.master_config(None)
    found.update(
        id="boot",
        pki_dir=str(tmp_path / "pki"),
        cachedir=str(tmp_path / "cache"),
        conf_file=str(tmp_path / "master"),
    )
    return found


def put(opts: Options, directory: str, *minions: str, key: str = "") -> None:
    folder = Path(opts["pki_dir"]) / directory
    folder.mkdir(parents=True, exist_ok=True)
    for minion in minions:
        (folder / minion).write_text(
            f"-----BEGIN PUBLIC KEY-----\n{key or directory}\n-----END PUBLIC KEY-----\n"
        )


class TestKeys:
    def test_keys_match_exact_names_in_all_directories(self, opts: Options) -> None:
        for directory, minion in zip(KEY_DIRECTORIES, ("a", "b", "c", "d"), strict=True):
            put(opts, directory, minion, f"{minion}-2")
        found = Keys(opts).public_keys(["a", "b", "c", "d", "e", "*", "a?"])
        assert {name: pem.splitlines()[1] for name, pem in found.items()} == {
            "a": "minions", "b": "minions_pre", "c": "minions_rejected", "d": "minions_denied",
        }  # fmt: skip

    def test_accepted_key_wins_over_denied_key(self, opts: Options) -> None:
        put(opts, "minions_denied", "a")
        put(opts, "minions", "a")
        assert "minions\n" in Keys(opts).public_keys(["a"])["a"]

    @pytest.mark.heavy
    def test_every_key_of_one_exact_name_is_deleted(self, opts: Options) -> None:
        Path(opts["cachedir"]).mkdir()
        for directory in ("minions", "minions_pre", "minions_rejected"):
            put(opts, directory, "a", "a-2")
        assert Keys(opts).delete("a")
        assert Keys(opts).public_key("a") is None
        assert not Keys(opts).delete("a")
        assert not Keys(opts).delete("a*")
        assert sorted(Keys(opts).public_keys(["a", "a-2"])) == ["a-2"]

    def test_keys_in_another_backend_are_read_by_salt(self, opts: Options) -> None:
        stored = {
            "minions": {"a": "accepted", "other": "accepted"},
            "minions_pre": {"b": "pending", "c": "pending"},
            "minions_denied": {"a": ["denied"], "d": ["first", "second"]},
        }
        keys = Keys({**opts, "keys.cache_driver": "redis"})
        cache.save_record(opts, "held-keys", "c", {"key": "held"})
        with mock.patch("salt.key.get_key") as get_key:
            get_key.return_value.key_str.return_value = stored
            assert keys.public_keys("abcde") == {
                "a": "accepted",
                "b": "pending",
                "c": "held",
                "d": "first",
            }
            assert keys.public_key("d") == ("minions_denied", "first")

    def test_missing_key_is_not_returned(self, opts: Options) -> None:
        assert Keys(opts).public_keys(["a"]) == {}
        assert Keys(opts).public_keys([]) == {}

    def test_master_key_is_read(self, opts: Options) -> None:
        assert read_master_key(opts) == ""
        put(opts, ".", "master.pub", key="own")
        assert "own" in read_master_key(opts)


class TestGrains:
    @pytest.mark.parametrize(
        ("bank", "key", "data"),
        [("grains", "a", {"x": 1}), ("minions/a", "data", {"grains": {"x": 1}})],
    )
    def test_grains_of_every_cache_layout_are_read(
        self, opts: Options, bank: str, key: str, data: Any
    ) -> None:
        salt.cache.factory(opts).store(bank, key, data)
        assert dict(Minions(opts).grains(["a", "b"])) == {"a": {"x": 1}}

    @pytest.mark.parametrize("data", [[], ["x"], {}, None, "x"])
    def test_grains_that_are_no_mapping_are_skipped(self, opts: Options, data: Any) -> None:
        salt.cache.factory(opts).store("grains", "a", data)
        assert dict(Minions(opts).grains(["a"])) == {}

    def test_grains_without_minion_data_cache_are_empty(self, opts: Options) -> None:
        salt.cache.factory(opts).store("grains", "a", {"x": 1})
        assert dict(Minions({**opts, "minion_data_cache": False}).grains(["a"])) == {}


class Client:
    """Salt's client without minions."""

    def __init__(self, answer: Any) -> None:
        self.answer = answer
        self.more: Iterable[Any] = ()
        self.jobs: list[tuple[Any, ...]] = []

    def __enter__(self) -> Client:
        return self

    def __exit__(self, *args: Any) -> None: ...

    def cmd_iter_no_block(self, tgt: Any, fun: str, **more: Any) -> Iterator[Any]:
        self.jobs.append((tgt, fun, more["arg"], more["tgt_type"]))
        if isinstance(self.answer, Exception):
            raise self.answer
        yield None
        for minion, value in self.answer.items():
            yield {minion: {"ret": value, "retcode": 0}}
            yield None
        yield from self.more


class TestAsk:
    def test_job_is_closed_before_its_client(self, opts: Options) -> None:
        client, left = mock.MagicMock(), []

        def job(*words: Any, **more: Any) -> Iterator[Any]:
            try:
                yield {"a": {"ret": True}}
            finally:
                left.append(client.__exit__.called)

        client.__enter__.return_value.cmd_iter_no_block = job
        put(opts, "minions", "a")
        with mock.patch("salt.client.get_local_client", return_value=client):
            Minions(opts).run_job(["a"], "test.ping", [])
        assert left == [False]

    def test_wait_stops_after_last_return(self, opts: Options) -> None:
        client = Client({"a": True})
        client.more = later = iter([None])
        put(opts, "minions", "a")
        with mock.patch("salt.client.get_local_client", return_value=client):
            assert Minions(opts).run_job(["a"], "test.ping", []) == {"a": True}
        assert list(later) == [None]

    def test_job_runs_on_accepted_minions_only(self, opts: Options) -> None:
        client = Client({"a": {"x": ""}, "b": "Minion did not return."})
        given: list[str] = []
        with mock.patch(
            "salt.client.get_local_client", lambda c_path: given.append(c_path) or client
        ):
            put(opts, "minions", "a", "b")
            put(opts, "minions_pre", "c")
            assert Minions(opts).run_job(["c", "b", "a"], "test.it", [[1, 2], 3]) == client.answer
            assert client.jobs == [(["b", "a"], "test.it", [[1, 2], 3], "list")]
            assert given == [opts["conf_file"]]

    def test_retry_does_not_repeat_the_job_of_a_minion_that_has_returned(
        self, opts: Options
    ) -> None:
        def time_out() -> Iterator[Any]:
            client.answer = {"b": 2}
            yield None
            raise salt.exceptions.SaltClientError("Salt request timed out")

        client = Client({"a": 1})
        client.more = time_out()
        put(opts, "minions", "a", "b")
        with mock.patch("salt.client.get_local_client", return_value=client):
            returns = Minions(opts, retries=mock.Mock()).run_job(["a", "b"], "test.it", [])
        assert returns == {"a": 1, "b": 2}
        assert [job[0] for job in client.jobs] == [["a", "b"], ["b"]]

    def test_minion_whose_job_hangs_is_not_waited_for(self, opts: Options) -> None:
        client = Client({"a": True})
        # Salt yields None as long as the minion says that the job runs.
        client.more = itertools.repeat(None)
        with mock.patch("salt.client.get_local_client", return_value=client):
            put(opts, "minions", "a", "b")
            started = time.monotonic()
            assert Minions(opts).run_job(["a", "b"], "test.it", [], 0.3) == {"a": True}
            assert 0.3 <= time.monotonic() - started < GENEROUS_S

    @pytest.mark.parametrize("odd", [{}, {"error": {"name": "x"}}, {"a": {"failed": True}}, "x"])
    def test_event_without_minion_return_is_ignored(self, odd: Any, opts: Options) -> None:
        client = Client({})
        client.more = [odd]
        with mock.patch("salt.client.get_local_client", return_value=client):
            put(opts, "minions", "a")
            assert Minions(opts).run_job(["a"], "test.it", []) == {}

    def test_sent_job_reports_unresponsive_master(self, opts: Options) -> None:
        late = salt.exceptions.SaltClientError("Salt request timed out")
        client = mock.MagicMock()
        client.__enter__.return_value.run_job.side_effect = late
        with (
            mock.patch("salt.client.get_local_client", return_value=client),
            pytest.raises(UnreachableError, match="cannot contact a: Salt request timed out"),
        ):
            Minions(opts).send_job(["a"], "test.ping", [], 1)

    def test_accepted_minions_are_selected(self, opts: Options) -> None:
        put(opts, "minions", "a", "b")
        put(opts, "minions_pre", "c")
        assert Minions(opts).accepted() == {"a", "b"}
        assert Minions(opts).accepted(["c", "b"]) == {"b"}

    def test_unaccepted_minions_get_no_job(
        self, opts: Options, capsys: pytest.CaptureFixture[str]
    ) -> None:
        with mock.patch(
            "salt.client.get_local_client", lambda c_path: pytest.fail("there is nobody to ask")
        ):
            assert Minions(opts).run_job(["a"], "test.it", []) == {}
            assert capsys.readouterr().out == ""

    def test_missing_master_is_unreachable(self, opts: Options) -> None:
        client = Client(salt.exceptions.SaltClientError("not responding"))
        with mock.patch("salt.client.get_local_client", return_value=client):
            put(opts, "minions", "a")
            with pytest.raises(UnreachableError, match="cannot contact a: not responding") as error:
                Minions(opts).run_job(["a"], "test.it", [])
            assert error.value.hint
            assert error.value.log
