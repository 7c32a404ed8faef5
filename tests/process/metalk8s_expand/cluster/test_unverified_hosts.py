"""Look up hosts in a known_hosts file that ssh-keygen has hashed."""

from __future__ import annotations

import subprocess
from pathlib import Path

import pytest

from tests.unit.metalk8s_expand.cluster import test_unverified_hosts as unit_tests
from tests.unit.metalk8s_expand.cluster.test_unverified_hosts import KEY, warn

# Fixtures shared with the unit tests.
known_hosts = unit_tests.known_hosts


@pytest.mark.parametrize("is_hashed", [False, True])
def test_key_in_known_hosts_counts_only_for_its_port(known_hosts: Path, is_hashed: bool) -> None:
    known_hosts.write_text(f"192.0.2.2,192.0.2.3 {KEY}\n@revoked [192.0.2.3]:2222 {KEY}\n")
    if is_hashed:
        subprocess.run(["ssh-keygen", "-H", "-f", known_hosts], check=True, capture_output=True)
    [warning] = warn(known_hosts)
    assert "host key of w-3:" in warning.text
