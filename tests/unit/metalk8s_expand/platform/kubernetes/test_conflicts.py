"""Which failed writes are retried, and for how long."""

from unittest import mock

import pytest

from metalk8s_expand.platform.errors import ConflictError, UnreachableError
from metalk8s_expand.platform.kubernetes.client import AttemptLimit, TimeLimit, retry_on_conflict


@pytest.mark.parametrize(
    ("error", "attempts", "code"),
    [
        (ConflictError("changed"), 3, "too-many-conflicts"),
        (ConflictError("deleted", code="node-terminating", retry=False), 1, "node-terminating"),
        (UnreachableError("down", code="api-unreachable"), 1, "api-unreachable"),
    ],
)
def test_attempt_limit_retries_only_transient_conflicts(error, attempts, code):
    attempt = mock.Mock(side_effect=error)
    limit = AttemptLimit(3, lambda last: ConflictError(last.message, code="too-many-conflicts"))

    with pytest.raises(type(error)) as caught:
        retry_on_conflict(attempt, limit)

    assert (attempt.call_count, caught.value.code) == (attempts, code)


def test_time_limit_makes_its_last_attempt_at_the_deadline(clock):
    started = clock.monotonic()
    errors = [ConflictError("changed"), UnreachableError("down"), ConflictError("changed again")]

    with pytest.raises(ConflictError) as caught:
        retry_on_conflict(mock.Mock(side_effect=errors), TimeLimit(3, clock, pause=2))

    assert caught.value is errors[-1]
    assert clock.monotonic() - started == 3
