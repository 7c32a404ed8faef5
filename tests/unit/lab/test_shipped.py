"""The tests, the lab and the manual have the versions that MetalK8s's releases ship."""

from __future__ import annotations

import configparser
import re

import pytest
from metalk8s_lab import settings
from metalk8s_lab.builders import salt_python
from metalk8s_lab.shipped import BY_FIRST_RELEASE, SHIPPED
from packaging.requirements import Requirement
from packaging.version import Version

from metalk8s_expand.deployments.metalk8s.releases import is_known_release
from runtime import pins as bundled
from tests.extension import ROOT
from tests.salt_versions import read_pins, read_tested_versions

REQUIREMENTS = sorted((ROOT / "tests").glob("requirements*.txt"))
# We could not install these.
UNTESTED_SALT = {"3006.31"}


def read_accepted_salt():
    config = configparser.ConfigParser()
    config.read(ROOT / "setup.cfg")
    [salt] = re.findall(r"^salt.*", config["options"]["install_requires"], re.MULTILINE)
    return Requirement(salt).specifier


def read_table(page, header):
    """Return the cells of each row of the Markdown table whose first column has this header."""
    text = (ROOT / "docs" / page).read_text()
    table = text[text.index(f"| {header} |") :].partition("\n\n")[0]
    return [[cell.strip() for cell in row.split("|")[1:-1]] for row in table.splitlines()[2:]]


@pytest.mark.parametrize(
    ("path", "release"),
    [
        ("tests/requirements.txt", "134.0.0"),
        ("lab/salt/constraints-3006.txt", "134.0.0"),
        ("lab/salt/constraints-3002.txt", "133.0.0"),
    ],
)
def test_environment_has_the_salt_and_the_client_of_its_release(path, release):
    pins = read_pins(ROOT / path)
    shipped = BY_FIRST_RELEASE[release]

    assert (pins["salt"], pins["kubernetes"]) == (shipped.salt, f"{shipped.client}.0")


def test_old_master_has_the_salt_of_128():
    pins = read_pins(ROOT / "tests" / "old_salt_requirements.txt")

    assert pins["salt"] == BY_FIRST_RELEASE["128.0.0"].salt


def test_lab_has_the_python_of_each_master():
    old_python = (ROOT / "lab" / "salt" / "python-3.6.txt").read_text()
    library = salt_python.get_library_directory_name(settings.SALT_VERSION)

    assert f"/python-{BY_FIRST_RELEASE['133.0.0'].python}." in old_python
    assert library == f"python{BY_FIRST_RELEASE['134.0.0'].python}"


def test_archive_for_salt_3002_has_the_newest_shipped_client():
    assert f"kubernetes-{SHIPPED[-1].client}." in str(bundled.WHEELS)


def test_make_test_runs_on_the_salt_of_the_lab():
    assert f"\nSALT := {settings.SALT_VERSION}\n" in (ROOT / "Makefile").read_text()


def test_make_versions_runs_on_the_oldest_the_shipped_and_the_newest_salt():
    accepted = read_accepted_salt()
    oldest, *shipped, newest = read_tested_versions()

    assert f">={oldest}" in str(accepted)
    assert shipped == sorted(
        {row.salt for row in SHIPPED} - {settings.OLD_SALT_VERSION, *UNTESTED_SALT}
    )
    assert f"<{Version(newest).major + 1}" in str(accepted)
    assert all(version in accepted for version in (*shipped, newest))


def test_every_accepted_series_has_requirements():
    oldest, *_, newest = (Version(version).major for version in read_tested_versions())
    pinned = [Version(read_pins(path)["salt"]).major for path in REQUIREMENTS]

    assert sorted(pinned) == list(range(oldest, newest + 1))


@pytest.mark.parametrize("tool", ["pytest", "hypothesis"])
def test_all_salt_versions_are_tested_with_the_same_tools(tool):
    assert len({read_pins(path)[tool] for path in REQUIREMENTS}) == 1


def test_extension_knows_the_releases_of_the_table():
    assert [row.last for row in SHIPPED if not is_known_release(row.last)] == []


def test_manual_lists_the_releases_of_the_table():
    expected = [
        [
            row.first if row.first == row.last else f"{row.first} to {row.last}",
            row.salt,
            row.python,
            row.client or "a Git commit",
            row.kubernetes,
            row.etcd,
            row.containerd,
            row.calico,
        ]
        for row in SHIPPED
    ]

    assert read_table("reference.md", "MetalK8s") == expected


def test_manual_lists_the_tested_versions_of_salt():
    documented = [row[0] for row in read_table("dev/develop.md", "Salt")]

    assert documented == [settings.OLD_SALT_VERSION, *read_tested_versions()]
