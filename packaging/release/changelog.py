"""Validate and extract a version's section of a changelog in the "Keep a Changelog" format."""

from __future__ import annotations

import datetime
import re
from dataclasses import dataclass

UNRELEASED = "Unreleased"
_HEADING = re.compile(r"^## \[(?P<version>[^]]+)\](?: - (?P<date>\S+))?\s*$", re.MULTILINE)


@dataclass(frozen=True)
class _Section:
    """The part of the changelog that describes one version."""

    # The date as written in the heading. Empty if there is none.
    date: str
    # The text below the heading.
    body: str


def find_problems(changelog: str, version: str) -> list[str]:
    """Return the reasons why the changelog is not ready for a release of this version."""
    sections = _parse_sections(changelog)
    hint = f"rename the heading [{UNRELEASED}] to [{version}] - YYYY-MM-DD"
    if version not in sections:
        return [f"CHANGELOG.md has no section [{version}]: {hint}"]

    problems = []
    section = sections[version]
    if not _is_iso_date(section.date):
        problems.append(f"CHANGELOG.md has no date at [{version}] (found {section.date!r}): {hint}")
    if not section.body:
        problems.append(f"CHANGELOG.md has no entry below [{version}]: add what has changed")
    if UNRELEASED in sections and sections[UNRELEASED].body:
        problems.append(
            f"CHANGELOG.md has entries below [{UNRELEASED}], which the release notes would omit:"
            f" move them to [{version}]"
        )
    return problems


def render_notes(changelog: str, project_name: str, version: str) -> str:
    """Return the release notes: a title, the date, and the version's section."""
    section = _parse_sections(changelog)[version]
    return f"# {project_name} {version}\n\nReleased on {section.date}.\n\n{section.body}\n"


def _parse_sections(changelog: str) -> dict[str, _Section]:
    """Return the changelog's sections by version."""
    sections = {}
    for heading in _HEADING.finditer(changelog):
        next_heading = _HEADING.search(changelog, heading.end())
        end = next_heading.start() if next_heading else len(changelog)
        body = changelog[heading.end() : end].strip()
        sections[heading["version"]] = _Section(date=heading["date"] or "", body=body)
    return sections


def _is_iso_date(text: str) -> bool:
    """Return whether the text is a valid date in the form YYYY-MM-DD."""
    try:
        # Since Python 3.11, fromisoformat also accepts other forms.
        return datetime.date.fromisoformat(text).isoformat() == text
    except ValueError:
        return False
