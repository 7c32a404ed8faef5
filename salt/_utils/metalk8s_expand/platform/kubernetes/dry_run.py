"""Find out whether the API server would admit a request, without changing anything."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from metalk8s_expand.platform.kubernetes.api import KubeApi

# By default, the API server waits 10 s for a webhook.
TIMEOUT_S = 12.0
# Admission plugins and validation reject a request with these. A webhook may choose any status.
_REJECTION_STATUSES = (400, 403, 422)
# These rejections are about the master's own permissions, or about the dry run itself.
_INCONCLUSIVE_MARKERS = ("cannot create resource", "cannot delete resource", "support dry run")


def find_rejection(kube: KubeApi, method: str, path: str, body: Mapping[str, Any]) -> str | None:
    """Return why admission rejects a request: "" if it does not, and None if that is unknown."""
    # With a body, a deletion ignores the options in the query.
    options = {"dryRun": ["All"]} if method == "DELETE" else {}
    status, message = kube.request_status(
        method, path, {**body, **options}, {"dryRun": "All"}, TIMEOUT_S
    )
    if status < 300:
        return ""
    is_rejection = status in _REJECTION_STATUSES or ' webhook "' in message
    if not is_rejection or any(marker in message for marker in _INCONCLUSIVE_MARKERS):
        return None
    return message.rstrip(".")
