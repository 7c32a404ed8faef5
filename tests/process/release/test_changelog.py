"""Test the release notes and the validation of the changelog."""

from __future__ import annotations

import pytest

from release.changelog import find_problems, render_notes

PREAMBLE = "# Changelog\n\nThe format is that of Keep a Changelog.\n\n"
VALID = (
    f"{PREAMBLE}## [1.1.0] - 2026-03-04\n\n### Lab\n\n- New.\n\n## [1.0.0] - 2026-01-02\n\n- Old.\n"
)


def test_notes_contain_only_the_section_of_the_version() -> None:
    assert (
        render_notes(VALID, "x", "1.1.0")
        == "# x 1.1.0\n\nReleased on 2026-03-04.\n\n### Lab\n\n- New.\n"
    )
    assert render_notes(VALID, "x", "1.0.0") == "# x 1.0.0\n\nReleased on 2026-01-02.\n\n- Old.\n"


@pytest.mark.parametrize("unreleased", ["", "## [Unreleased]\n\n"])
def test_changelog_with_dated_section_allows_release(unreleased: str) -> None:
    text = VALID.replace(PREAMBLE, PREAMBLE + unreleased)
    assert find_problems(text, "1.1.0") == []


@pytest.mark.parametrize(
    ("old", "new", "expected"),
    [
        ("[1.1.0]", "[Unreleased]", "no section [1.1.0]: rename the heading [Unreleased] to [1.1.0] -"),
        (" - 2026-03-04", "", "no date at [1.1.0] (found '')"),
        ("2026-03-04", "2026-02-30", "no date at [1.1.0] (found '2026-02-30')"),
        ("2026-03-04", "20260304", "no date at [1.1.0] (found '20260304')"),
        ("### Lab\n\n- New.\n", "", "no entry below [1.1.0]"),
        ("## [1.1.0]", "## [Unreleased]\n\n- Newer.\n\n## [1.1.0]", "entries below [Unreleased]"),
    ],
)  # fmt: skip
def test_changelog_problem_names_heading(old: str, new: str, expected: str) -> None:
    [problem] = find_problems(VALID.replace(old, new, 1), "1.1.0")
    assert expected in problem
