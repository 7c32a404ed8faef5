"""Parse a host's uptime from what its minion returns."""

import pytest

from metalk8s_expand.cluster.hosts.uptime import parse_uptime

STAT = "1 (sys) temd) S 0 1 1 0 -1 4194560 9 8 7 6 5 4 3 2 20 0 1 0 36050 22941696 3221"


@pytest.mark.parametrize(
    ("output", "expected"),
    [
        (f"400.50 712.04\\n{STAT}", 40.0),
        (f"40.00 712.04\\n{STAT}", None),
        ("'cmd.run_stdout' is not available.", None),
        ("", None),
        (False, None),
    ],
)
def test_uptime_is_the_age_of_the_first_process(output, expected):
    assert parse_uptime(output) == expected
