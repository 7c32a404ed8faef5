"""Test how the lab installs its own tools from PyPI."""

import threading

import mock
import pytest
from metalk8s_lab import settings
from metalk8s_lab.builders import pypi
from metalk8s_lab.parallel import run_all


@pytest.mark.heavy
def test_parallel_installations_on_a_machine_without_pip_do_not_overlap_in_apt(
    tmp_path, monkeypatch
):
    monkeypatch.setenv("METALK8S_LAB_CACHE", str(tmp_path))
    lab_settings = settings.from_environment()
    both_in_apt = threading.Barrier(2)
    overlapped = []

    def apt_install(_packages):
        try:
            both_in_apt.wait(timeout=1)
            overlapped.append(True)
        except threading.BrokenBarrierError:
            overlapped.append(False)

    with (
        mock.patch.object(pypi, "succeeds", return_value=False),
        mock.patch.object(pypi, "run"),
        mock.patch.object(pypi.machine, "apt_install", apt_install),
    ):
        run_all(
            lambda: pypi.install(lab_settings, pypi.Wheel("first", "1", ("0",))),
            lambda: pypi.install(lab_settings, pypi.Wheel("second", "1", ("0",))),
        )
    assert overlapped == [False, False]
