"""``report`` finds the report of a past run."""

from __future__ import annotations

import pytest

from metalk8s_expand.clients.salt import cache
from metalk8s_expand.errors import (
    SettingsError,
)
from tests.fakes.runner_scenarios import (
    MakeRunner,
    everyone,
)


class TestReport:
    def test_report_returns_last_or_named_run(self, make_runner: MakeRunner) -> None:
        call = make_runner()
        for number in (1, 2):
            data = {
                "id": f"2025010{number}000000",
                "ok": False,
                "retcode": 8,
                "elapsed": 1.0,
                "nodes": [],
                "notes": [],
            }
            cache.save_report(call.opts, data)
        assert call.report(None)["id"] == "20250102000000"
        assert call.report("20250101000000")["id"] == "20250101000000"
        assert call.report(20250101000000)["id"] == "20250101000000"  # type: ignore[arg-type]
        assert call.status()["runs"] == ["20250101000000", "20250102000000"]

    def test_report_of_a_failed_run_is_text_without_a_retcode(
        self, make_runner: MakeRunner
    ) -> None:
        call = make_runner(__cli="salt-run")
        cache.save_report(
            call.opts,
            {"id": "1", "ok": False, "retcode": 8, "elapsed": 1.0, "nodes": [], "notes": []},
        )
        found = call.report(None)
        assert "retcode" not in found
        assert "run 1 FAILED" in found["text"]

    @pytest.mark.parametrize("run", [None, "1", "../../etc/passwd"])
    def test_missing_report_is_refused(self, make_runner: MakeRunner, run: str | None) -> None:
        with pytest.raises(SettingsError, match="there is no report"):
            make_runner().report(run)

    def test_report_is_readable_by_its_user_only(self, make_runner: MakeRunner) -> None:
        path = cache.save_report(make_runner().opts, {"id": "1"})
        assert path.parent.stat().st_mode & 0o077 == 0


def test_runs_of_one_second_have_reports_of_their_own(make_runner: MakeRunner) -> None:
    call = make_runner(*everyone())
    ids = [call.expand()["id"] for _ in range(3)]
    assert ids == sorted(set(ids))
    assert list(cache.index_reports(call.opts)) == ids
