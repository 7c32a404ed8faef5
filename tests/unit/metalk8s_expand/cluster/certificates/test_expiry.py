"""Which certificates are problems, and which are warnings."""

import pytest

from metalk8s_expand.cluster.certificates import expiry

EXPIRED, EXPIRING, UNKNOWN = "certificate-expired", "certificate-expiring", "certificates-unknown"
UNREADABLE = {"path": "/x.crt", "error": "it is missing"}


def entry(days=300, **more):
    valid = {"path": "/x.crt", "serial": "a1", "key": "fits", "not_after": "2027"}
    return {**valid, "seconds_left": round(days * expiry.DAY_S), **more}


def serving(**served):
    return entry(served={"port": 6443, "not_after": "2026", **served})


@pytest.mark.parametrize(
    ("certificates", "problems", "warnings"),
    [
        ({"apiserver": entry(0)}, [EXPIRED], []),
        ({"apiserver": entry(6.99)}, [EXPIRING], []),
        ({"apiserver": entry(7)}, [], [EXPIRING]),
        ({"apiserver": entry(29.9)}, [], [EXPIRING]),
        ({"apiserver": entry(30)}, [], []),
        ({"/etc/kubernetes/pki/old": entry(-5)}, [], []),
        ({"apiserver": entry(key="is missing")}, ["general"], []),
        ({"ca": entry(key="is missing")}, [], []),
        ({"ca": entry(key="is another's")}, ["general"], []),
        ({"ca": entry(key="cannot be read")}, ["general"], []),
        ({"apiserver": serving(serial="a1")}, [], []),
        ({"apiserver": serving(serial="a0")}, ["general"], []),
        ({"apiserver": serving(error="timed out")}, ["general"], []),
        ({"apiserver": UNREADABLE}, [UNKNOWN], []),
        ("its minion does not respond", [UNKNOWN], []),
    ],
)
def test_verdict(certificates, problems, warnings):
    found = expiry.judge({"cp-1": certificates}, expiry.ExpiryThresholds(error=7, warning=30))

    assert [[each.code for each in messages] for messages in found] == [problems, warnings]
    assert all("cp-1" in each.text for messages in found for each in messages)


def test_expired_ca_fails_without_any_limit_and_points_to_the_guide():
    [problem], _ = expiry.judge({"cp-1": {"ca": entry(0)}}, expiry.ExpiryThresholds(0, 0))

    assert (problem.code, problem.commands) == (EXPIRED, ())
    assert "docs/standalone.md" in problem.text


def test_summary_has_the_first_to_expire_and_the_unreadable_ones():
    certificates = {"apiserver": entry(3), "ca": entry(2.5), "old": entry(1), "admin": UNREADABLE}

    assert expiry.summarize(certificates).as_dict() == {
        "first": "ca",
        "not_after": "2027",
        "days_left": 2.5,
        "unknown": "/x.crt: it is missing",
    }
