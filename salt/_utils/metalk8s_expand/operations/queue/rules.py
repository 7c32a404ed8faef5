"""Define the queued requests to add nodes, how they are stored, and when they are retried.

An event can only request a node that the pillar declares; none of its other data is stored. Each
request is one ConfigMap entry under the node's name, so duplicate events collapse into one
request. It stays in the queue until the node has joined the cluster.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Mapping
from dataclasses import asdict, dataclass, replace

from metalk8s_expand.platform.errors import SettingsError
from metalk8s_expand.platform.kubernetes.objects import SYSTEM_NAMESPACE
from metalk8s_expand.platform.messages import (
    Hint,
    MessageList,
    Text,
    build_command,
    label_with_node,
)
from metalk8s_expand.platform.parsing import scalars
from metalk8s_expand.platform.parsing.scalars import InvalidValueError
from metalk8s_expand.runs.journal.record import parse_timestamp

NAMESPACE = SYSTEM_NAMESPACE
CONFIG_MAP_NAME = "metalk8s-expand-queue"

# After this many attempts, a request is "parked": it is ignored until an operator retries it.
MAX_ATTEMPTS = 5
# Retries back off for 1, 2, 4 and 8 minutes, because a host may still be booting.
INITIAL_BACKOFF_S = 60.0
# This keeps an entry near 400 bytes, so that the ConfigMap can hold 2,500 failed requests.
MAX_ERROR_LENGTH = 200
MAX_QUOTED_NAME_LENGTH = 80
MAX_CONFIG_MAP_BYTES = 1000 * 1000
# Stored as a request's error until its attempt has a result.
ATTEMPT_IN_PROGRESS = "the attempt has started and not ended: it is running, or it was interrupted"


@dataclass(frozen=True)
class Request:
    """A request to add one node. The field names are the keys of the stored JSON."""

    node: str
    # When the request arrived, in seconds since the epoch.
    since: float
    attempts: int = 0
    # When the last attempt started, or 0.
    last: float = 0.0
    # Why the request has not been completed, or an empty string.
    error: str = ""

    @property
    def is_parked(self) -> bool:
        return self.attempts >= MAX_ATTEMPTS

    @property
    def due_at(self) -> float:
        if not self.attempts:
            return self.since
        backoff_s: float = INITIAL_BACKOFF_S * 2 ** (self.attempts - 1)
        return self.last + backoff_s

    def is_due(self, now: float) -> bool:
        was_clock_set_back = now < self.last
        is_time = self.attempts == 0 or now >= self.due_at or was_clock_set_back
        return is_time and not self.is_parked

    def start_attempt(self, now: float) -> Request:
        """The copy is stored before the node is deployed, so that a crash counts as an attempt."""
        return replace(self, attempts=self.attempts + 1, last=now, error=ATTEMPT_IN_PROGRESS)

    def cancel_attempt(self, previous_start: float) -> Request:
        """Return a copy that does not count the last attempt, which never got to the node."""
        return replace(self, attempts=max(0, self.attempts - 1), last=previous_start)

    def with_error(self, error: str) -> Request:
        return replace(self, error=_shorten_error(error))

    def as_dict(self) -> dict[str, object]:
        optional = {"last": self.last or None, "error": self.error or None}
        return {**asdict(self), **optional, "parked": self.is_parked}


def parse_node_name(value: object) -> str:
    try:
        # This also rejects numbers: Salt reads 0012 as 12, which could name a different node.
        return scalars.node_name(value)
    except InvalidValueError as error:
        raise build_rejection(value, f"it {error.message}") from None


def build_rejection(value: object, reason: str) -> SettingsError:
    """Return the error for a rejected request. It quotes only a short, escaped part of the name."""
    if isinstance(value, str):
        description = ascii(value[:MAX_QUOTED_NAME_LENGTH])
    else:
        description = f"of type {type(value).__name__}"
    return SettingsError(
        f"the request to add the node {description} is refused: {reason}",
        code="request-rejected",
        hint="a request must name exactly one node from the pillar key metalk8s_expand:nodes",
    )


def add_request(
    requests: Mapping[str, Request], node: str, now: float, retry: bool = False
) -> dict[str, Request]:
    """Leave an existing request as it is, unless ``retry`` resets its attempts."""
    request = requests.get(node) or Request(node, now)
    if retry:
        request = Request(node, request.since)
    return {**requests, node: request}


def parse_request(node: str, entry: str) -> Request:
    """Parse a ConfigMap entry. A corrupt one counts as a request that was never attempted."""
    try:
        fields = json.loads(entry)
        return Request(
            node,
            since=parse_timestamp(fields.get("since", 0)),
            attempts=min(int(parse_timestamp(fields.get("attempts", 0))), MAX_ATTEMPTS),
            last=parse_timestamp(fields.get("last", 0)),
            error=_shorten_error(str(fields.get("error", ""))),
        )
    except (ValueError, TypeError, AttributeError, OverflowError):
        return Request(node, 0.0)


def serialize_requests(requests: Mapping[str, Request]) -> dict[str, str]:
    """Return the ConfigMap's data. Raises SettingsError if it is too large for the API server."""
    entries = {}
    for node, request in requests.items():
        fields = {key: value for key, value in asdict(request).items() if key != "node" and value}
        entries[node] = json.dumps(fields, separators=(",", ":"), sort_keys=True)
    size = sum(len(node) + len(entry) for node, entry in entries.items())
    if size > MAX_CONFIG_MAP_BYTES:
        raise SettingsError(
            f"ConfigMap {NAMESPACE}/{CONFIG_MAP_NAME} is full: {len(entries)} requests",
            code="queue-full",
            hint=Hint("fix the failed requests; to see their errors: ", build_command("status")),
        )
    return entries


def format_requests(requests: Iterable[Request]) -> MessageList:
    messages = [
        label_with_node("request-queued", request.node, _describe_status(request))
        for request in requests
    ]
    return MessageList("Queued requests:", messages)


def _describe_status(request: Request) -> Text:
    if not request.attempts:
        return f"waiting: {request.error}" if request.error else "waiting"
    status = f"attempt {request.attempts} of {MAX_ATTEMPTS}: {request.error}"
    if request.is_parked:
        return Hint(f"{status}; to retry: ", build_command("request", request.node, retry=True))
    return f"{status}; the worker will retry it"


def _shorten_error(error: str) -> str:
    one_line = " ".join(error.split())
    return one_line.encode("ascii", "replace").decode()[:MAX_ERROR_LENGTH]
