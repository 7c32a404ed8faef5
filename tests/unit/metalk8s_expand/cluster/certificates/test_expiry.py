"""Problems and warnings about certificates, from the reports of their nodes."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from metalk8s_expand.cluster.certificates import expiry
from metalk8s_expand.cluster.certificates.expiry import DAY_S, ExpiryThresholds
from metalk8s_expand.platform.messages import serialize_texts

LIMITS = ExpiryThresholds(error=7, warning=30)
ROOT = Path(__file__).resolve().parents[5]


def entry(days: float = 300, purpose: str = "apiserver", **more: Any) -> dict[str, Any]:
    return {
        "path": f"/etc/kubernetes/pki/{purpose}.crt", "serial": "a1", "key": "fits", "not_after": "2027-01-01T00:00:00Z",
        "seconds_left": round(days * DAY_S), **more,
    }  # fmt: skip


def problems(certificates: Any) -> list[str]:
    return expiry.find_problems({"cp-1": certificates}, LIMITS)


def warnings(certificates: Any) -> list[str]:
    return expiry.find_warnings({"cp-1": certificates}, LIMITS)


def test_valid_certificates_have_no_problems() -> None:
    certificates = {
        "apiserver": entry(
            served={"port": 6443, "serial": "a1", "not_after": "2027-01-01T00:00:00Z"}
        ),
        "ca": entry(),
    }
    assert (problems(certificates), warnings(certificates)) == ([], [])


@pytest.mark.parametrize(
    ("days", "expected"),
    [
        (-1, "expired on"),
        (0, "expired on"),
        (0.001, "in 86 seconds"),
        (0.007, "in 10 minutes"),
        (1, "in 24 hours"),
        (6.99, "in 6 days"),
    ],
)
def test_expired_or_nearly_expired_certificate_is_a_problem(days: float, expected: str) -> None:
    [problem] = problems({"apiserver": entry(days)})
    assert str(problem).startswith("certificate apiserver of cp-1 ")
    assert expected in str(problem)
    # Without the cluster's version, no command is known to be right.
    assert "salt-run" not in str(problem)
    assert warnings({"apiserver": entry(days)}) == []


@pytest.mark.parametrize("days", [7, 29.9])
def test_certificate_that_expires_soon_is_a_warning(days: float) -> None:
    assert problems({"apiserver": entry(days)}) == []
    assert len(warnings({"apiserver": entry(days)})) == 1
    assert warnings({"apiserver": entry(30)}) == []


def test_hint_for_ca_is_documentation() -> None:
    [problem] = problems({"ca": entry(1)})
    assert str(problem).endswith("see docs/standalone.md")
    assert (ROOT / "docs" / "standalone.md").is_file()


@pytest.mark.parametrize("key", ["is missing", "is another's", "cannot be read"])
def test_mismatched_key_is_a_problem(key: str) -> None:
    assert serialize_texts(problems({"apiserver": entry(key=key)})) == [
        f"certificate apiserver of cp-1: /etc/kubernetes/pki/apiserver.crt: its key {key}"
    ]
    assert len(problems({"ca": entry(key=key)})) == (0 if key == "is missing" else 1)


def test_unreadable_file_is_a_problem() -> None:
    certificates = {"apiserver": {"path": "/x.crt", "error": "it is missing"}}
    assert serialize_texts(problems(certificates)) == [
        "certificate apiserver of cp-1: /x.crt: it is missing"
    ]
    assert expiry.summarize({"cp-1": certificates}, {})["cp-1"].first is None


def test_served_certificate_that_differs_is_a_problem() -> None:
    other = entry(served={"port": 6443, "serial": "a0", "not_after": "2026-01-01T00:00:00Z"})
    [problem] = problems({"apiserver": other})
    assert "port 6443 serves a different certificate" in str(problem)
    assert "expires on 2026-01-01T00:00:00Z" in str(problem)
    assert serialize_texts(expiry.find_stale_ports({"apiserver": other})) == [
        str(problem).removeprefix("certificate apiserver of cp-1: ")
    ]
    [silent] = problems({"apiserver": entry(served={"port": 6443, "error": "timed out"})})
    assert "does not respond: timed out" in silent.text


def test_files_of_unknown_purpose_are_ignored() -> None:
    certificates = {
        "/etc/kubernetes/pki/old": entry(-5),
        "kubelet-client": entry(20, "kubelet-client"),
    }
    assert problems(certificates) == []
    assert expiry.summarize({"cp-1": certificates}, {})["cp-1"].as_dict() == {
        "first": "kubelet-client",
        "not_after": "2027-01-01T00:00:00Z",
        "days_left": 20.0,
    }


def test_first_returns_certificate_that_expires_first() -> None:
    certificates = {
        "apiserver": entry(3),
        "ca": entry(2.5),
        "scheduler": {"path": "", "error": "it is missing"},
    }
    first, unknown = expiry.summarize({"cp-1": certificates}, {})["cp-1"]
    assert first and "it is missing" in str(unknown)
    assert (first.purpose, first.days_left) == ("ca", 2.5)


def test_unknown_certificates_are_a_problem() -> None:
    assert serialize_texts(problems("its minion does not respond")) == [
        "the certificates of cp-1 are unknown: its minion does not respond"
    ]
    assert warnings("its minion does not respond") == []
