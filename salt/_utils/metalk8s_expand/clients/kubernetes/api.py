"""The Kubernetes API over HTTP, for any kind: requests, collections and verbs.

Kubeconfig, TLS and connection pool come from the official client; its generated models do not,
since an expansion compares and patches JSON and must not drop a field that the client's version
does not know.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, TypeVar
from urllib.parse import urlencode, urlsplit

from metalk8s_expand.clients.kubernetes.metadata import FIELD_MANAGER
from metalk8s_expand.errors import ConflictError, UnreachableError
from metalk8s_expand.sanitize import sanitize

_Api = TypeVar("_Api", bound="KubeApi")


JsonObject = dict[str, Any]

# One open connection for each thread that may send requests at the same time.
CONNECTIONS = 16
PAGE_SIZE = 500
# How often a list starts, when its pages take so long that the API drops the continue token.
LISTINGS = 3

# The refusals below 500 that may pass: the server is busy, or a token of a list has expired.
PASSING = (408, 410, 429)
# The most characters of an answer that an error shows.
SHOWN = 200

# The cause of the error for a request that the user may not send.
FORBIDDEN = "forbidden"

MERGE_PATCH = "application/merge-patch+json"
JSON_PATCH = "application/json-patch+json"
API_HINT = "check that an API server runs (crictl ps, or ctr -n k8s.io tasks ls) and its log"
PROXY_HINT = (
    "check the proxy, or remove proxy-url from the kubeconfig if the master reaches the API without"
    " it"
)


class KubeApi:
    """One API server (or the local proxy in front of them), reached with one kubeconfig."""

    def __init__(
        self, url: str, pool: Any, headers: Mapping[str, str], timeout: float, kubeconfig: str = ""
    ) -> None:
        # It needs urllib3, which is imported with the first client: no other call pays for it.
        from metalk8s_expand.clients.kubernetes import retries as kubernetes_retries
        from metalk8s_expand.clients.kubernetes.retries import (
            BoundedRetry,
            ReadRetry,
            WriteRetry,
            build_retries,
        )

        self.url = url.rstrip("/")
        self._kubeconfig = kubeconfig
        self._prefix = urlsplit(self.url).path
        # A pool for this host only: a pool manager parses the URL of every request, which costs
        # more than sending the request.
        self._pool = pool
        self._headers = {"Accept": "application/json", **headers}
        self._timeout = timeout
        self._reads = build_retries(
            ReadRetry, kubernetes_retries.CONNECTIONS, kubernetes_retries.BUSY
        )
        # After a lost answer the result of a write is unknown.
        self._writes = build_retries(WriteRetry, 0, kubernetes_retries.BUSY)
        # The refusal of a health endpoint is the answer.
        self._probes = build_retries(BoundedRetry, kubernetes_retries.CONNECTIONS, 0)
        # An eviction that a disruption budget blocks is answered 429, as by a busy server.
        self._questions = build_retries(BoundedRetry, 0, 0)
        # Methods and paths that the API has allowed.
        self._allowed: set[tuple[str, str]] = set()

    @classmethod
    def from_kubeconfig(
        cls: type[_Api], path: str, timeout: float = 10.0, context: str | None = None
    ) -> _Api:
        """Return a client for a context of the kubeconfig at ``path``, by default the current one.

        ``timeout`` is in seconds per request.
        """
        from kubernetes import client, config

        configuration = client.Configuration()
        configuration.connection_pool_maxsize = CONNECTIONS
        # The client takes a proxy from the environment, even for a loopback address. The API is the
        # cluster's own: only the kubeconfig may name a proxy for it.
        configuration.proxy = None
        try:
            config.load_kube_config(
                config_file=path, context=context, client_configuration=configuration
            )
        # The official client raises many kinds of exceptions for an invalid kubeconfig.
        except Exception as exc:
            raise UnreachableError(
                f"cannot read the kubeconfig {path}: {exc}",
                hint=(
                    "name a readable kubeconfig in the master's configuration, as"
                    " kubernetes.kubeconfig or metalk8s_expand:kubeconfig"
                ),
            ) from exc
        api = client.ApiClient(configuration)
        headers = {
            item["key"]: item["value"]
            for item in configuration.auth_settings().values()
            if item.get("in") == "header" and item.get("value")
        }
        pool = api.rest_client.pool_manager.connection_from_url(configuration.host)
        return cls(configuration.host, pool, headers, timeout, path)

    def request(
        self,
        method: str,
        path: str,
        body: Any = None,
        query: Mapping[str, str] | None = None,
        content_type: str = "application/json",
    ) -> JsonObject | None:
        """Return the answer's JSON, or None for 404.

        Raises ConflictError if another client changed the object, and UnreachableError for all
        other statuses. A refusal that no repetition changes, such as 401, 403 or an invalid object,
        has ``retry`` False. A 403 may pass if the same request was allowed before: an API server
        that starts answers before it knows the roles.
        """
        retries = self._reads if method == "GET" else self._writes
        response = self._send(method, path, body, query, content_type, retries)
        if response.status == 404:
            return None
        if response.status < 400:
            self._allowed.add((method, path))
            return _json(response.data)
        reason = _reason(response.data)
        if _is_conflict(method, response):
            raise ConflictError(
                f"{method} {path}: {reason}", hint="read the object again and repeat"
            )
        was_allowed = response.status == 403 and (method, path) in self._allowed
        refusal = _Expired if response.status == 410 else UnreachableError
        raise refusal(
            f"{method} {path} at {self.url} was answered {response.status}: {reason}",
            cause=FORBIDDEN if response.status == 403 else None,
            retry=response.status >= 500 or response.status in PASSING or was_allowed,
            hint=(
                "check the API server's log and the permissions of the kubeconfig that the master"
                " uses"
            ),
        )

    def text(self, path: str) -> tuple[int, str]:
        """Return status and body of a plain GET, for health endpoints."""
        response = self._send("GET", path, None, None, "application/json", self._probes)
        return response.status, response.data.decode("utf-8", "replace")

    def answer(
        self,
        method: str,
        path: str,
        body: Any,
        query: Mapping[str, str] | None = None,
        timeout: float | None = None,
    ) -> tuple[int, str]:
        """Return status and reason, for callers that distinguish more refusals than ``request``."""
        response = self._send(
            method, path, body, query, "application/json", self._questions, timeout
        )
        return response.status, _reason(response.data)

    def get(self, path: str) -> JsonObject | None:
        """Return one object, or None."""
        return self.request("GET", path)

    def create(self, path: str, body: Mapping[str, Any]) -> JsonObject:
        """Create an object and return it as the API stored it."""
        return self.request("POST", path, body) or {}

    def merge_patch(self, path: str, patch: Mapping[str, Any]) -> JsonObject | None:
        """Apply a JSON merge patch and return the object, or None when it does not exist."""
        return self.request("PATCH", path, patch, content_type=MERGE_PATCH)

    def json_patch(self, path: str, patch: Sequence[Mapping[str, Any]]) -> JsonObject | None:
        """Apply a JSON Patch and return the object, or None when it does not exist.

        A failed ``test`` raises ConflictError.
        """
        return self.request("PATCH", path, list(patch), content_type=JSON_PATCH)

    def listed(
        self,
        path: str,
        query: Mapping[str, str] | None = None,
        slim: Callable[[JsonObject], None] | None = None,
    ) -> list[JsonObject]:
        """Return all items of a collection.

        ``slim`` removes unused parts of each item before the next page is read.
        """
        for _ in range(LISTINGS):
            try:
                return list(self._pages(path, query or {}, slim))
            except _Expired as error:
                expired = error
        raise expired

    def _pages(
        self, path: str, query: Mapping[str, str], slim: Callable[[JsonObject], None] | None
    ) -> Iterator[JsonObject]:
        token = ""
        while True:
            asked = {**query, "limit": str(PAGE_SIZE), "continue": token}
            page = self.request("GET", path, query=asked) or {}
            for item in page.get("items") or ():
                if slim is not None:
                    slim(item)
                yield item
            token = (page.get("metadata") or {}).get("continue") or ""
            if not token:
                return

    def _send(
        self,
        method: str,
        path: str,
        body: Any,
        query: Mapping[str, str] | None,
        content_type: str,
        retries: Any,
        timeout: float | None = None,
    ) -> Any:
        import urllib3

        # The API stores the field manager of a write with each field.
        manager = {"fieldManager": FIELD_MANAGER} if method in ("POST", "PUT", "PATCH") else {}
        wanted = {key: value for key, value in {**manager, **(query or {})}.items() if value}
        try:
            return self._pool.urlopen(
                method,
                self._prefix + path + ("?" + urlencode(wanted) if wanted else ""),
                body=None if body is None else json.dumps(body),
                headers={**self._headers, "Content-Type": content_type},
                timeout=timeout or self._timeout,
                retries=retries.begun(),
            )
        except urllib3.exceptions.HTTPError as exc:
            proxy = getattr(self._pool, "proxy", None)
            # The URL of a proxy may have credentials.
            through = f", asked through the proxy {proxy._replace(auth=None)}," if proxy else ""
            source = f" (kubeconfig {self._kubeconfig})" if self._kubeconfig else ""
            # After its last try, urllib3 says everything three times around the reason.
            reason = getattr(exc, "reason", None) or exc
            raise UnreachableError(
                f"the Kubernetes API at {self.url}{source}{through} does not answer"
                f" {method} {path}: {reason}",
                hint=PROXY_HINT if proxy else API_HINT,
                log="/var/log/containers/kube-apiserver-*.log on the control-plane nodes",
            ) from exc


class _Expired(UnreachableError):
    """The continue token of a list has expired."""


def _is_conflict(method: str, response: Any) -> bool:
    """Return whether another client changed the object, so that a new attempt may succeed.

    The API answers 422 to a patch whose ``test`` fails, and to one for the UID of another object.
    It also answers 422 to an invalid object, and then names its fields.
    """
    if response.status != 422 or method != "PATCH":
        return bool(response.status == 409)
    try:
        causes = (json.loads(response.data).get("details") or {}).get("causes") or ()
        fields = {cause.get("field") for cause in causes}
    except (ValueError, AttributeError, TypeError):
        return True
    return not fields or "metadata.uid" in fields


def _json(text: bytes) -> JsonObject:
    try:
        value = json.loads(text) if text else {}
    except (ValueError, RecursionError) as error:
        shown = sanitize(text.decode("utf-8", "replace"), SHOWN)
        raise UnreachableError(
            f"the Kubernetes API answered no JSON: {shown}",
            hint="check what answers at the address of the kubeconfig that the master uses",
        ) from error
    return value if isinstance(value, dict) else {"value": value}


def _reason(data: bytes) -> str:
    """Return the message of a Status, with the causes that the message does not repeat.

    Only the causes of a rejected eviction name its disruption budget.
    """
    text = data.decode("utf-8", "replace")
    try:
        status = json.loads(text)
        message = str(status.get("message", text))
        causes = (status.get("details") or {}).get("causes") or ()
        details = [str(cause.get("message", "")) for cause in causes]
    except (ValueError, AttributeError, TypeError, RecursionError):
        return sanitize(text, 500)
    new_details = [detail for detail in details if detail not in message]
    return sanitize(" ".join([message, *new_details]), 500)
