"""Run the remedies for kernel settings in a shell."""

from __future__ import annotations

from pathlib import Path

import pytest

from metalk8s_expand.operations.preflight.checks.context import CheckContext
from tests.process.metalk8s_expand.operations.preflight.checks.test_remedies import follow
from tests.unit.metalk8s_expand.operations.preflight.checks.hosts import E
from tests.unit.metalk8s_expand.platform.remote.test_equivalent_settings import (
    EARLY,
    LATE,
    METALK8S,
    STANDALONE,
    check,
)


@pytest.mark.parametrize("host", [STANDALONE, METALK8S], ids=["standalone", "MetalK8s"])
@pytest.mark.parametrize(
    "files",
    [
        {LATE: "net.ipv4.conf.all.forwarding = 0"},
        {LATE: "-net/ipv4/conf/default/forwarding=0x0"},
        {EARLY: "net.ipv4.conf.*.forwarding = 0"},
        {EARLY: "net.ipv?.conf.host[0-9].forwarding = 0"},
        {"etc/sysctl.conf": "net.ipv4.ip_forward = 0"},
    ],
    ids=str,
)
def test_disabled_forwarding_is_found_and_the_remedy_works(
    tmp_path: Path, files: dict[str, str], host: CheckContext
) -> None:
    [finding] = check(tmp_path, files, host)
    assert (finding.code, finding.severity) == ("sysctls-overridden", E)
    follow(finding.hint.text, tmp_path)
    assert check(tmp_path, {}, host) == []
