"""A generic HTTP client for the Kubernetes API.

The official client loads the kubeconfig and provides TLS and the connection pool. Its generated
models are not used: we compare and patch raw JSON, and must not drop fields that the installed
client does not know.
"""

from __future__ import annotations

import gc
import json
import logging
import re
import ssl
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from email.utils import mktime_tz, parsedate_tz
from typing import TYPE_CHECKING, Any, TypeVar
from urllib.parse import urlencode, urlsplit

from metalk8s_expand.platform.errors import ConflictError, UnreachableError
from metalk8s_expand.platform.kubernetes import diagnosis
from metalk8s_expand.platform.kubernetes.diagnosis import diagnose_failure
from metalk8s_expand.platform.kubernetes.objects import FIELD_MANAGER
from metalk8s_expand.platform.sanitize import quote_error, sanitize

if TYPE_CHECKING:
    from metalk8s_expand.platform.kubernetes.retries import RequestKind

log = logging.getLogger(__name__)

_Api = TypeVar("_Api", bound="KubeApi")

# A response of any kind. Callers narrow it to a type from ``types``.
JsonObject = dict[str, Any]

# The size of the pool: one connection for each thread that may send requests concurrently.
MAX_CONNECTIONS = 16
PROXY_SCHEMES = ("http://", "https://")
PAGE_SIZE = 500
# A paginated list starts over if it takes so long that its continue token expires.
MAX_LIST_ATTEMPTS = 3

# The transient statuses below 500: the server is busy, or a continue token has expired.
TRANSIENT_STATUSES = (408, 410, 429)
# How many characters of a response an error message quotes.
MAX_BODY_EXCERPT_LENGTH = 200
MAX_REASON_LENGTH = 500
# urllib3 starts its messages with the connection object, which tells an operator nothing.
_URLLIB3_PREFIX = re.compile(r"^(<urllib3\.[^>]*>|HTTPS?Connection\w*\([^)]*\)): ")

# The ``cause`` of the error for a 403 response.
FORBIDDEN = diagnosis.FORBIDDEN

MERGE_PATCH = "application/merge-patch+json"
JSON_PATCH = "application/json-patch+json"


class KubeApi:
    """A client for the Kubernetes API at one URL: an API server, or a load balancer for several."""

    def __init__(
        self,
        url: str,
        pool: Any,
        headers: Mapping[str, str],
        timeout: float,
        kubeconfig: str = "",
    ) -> None:
        self.url = url.rstrip("/")
        self._kubeconfig = kubeconfig
        self._prefix = urlsplit(self.url).path
        # A pool for this host only: a pool manager parses the URL of every request, which costs
        # more than sending the request.
        self._pool = pool
        self._headers = {"Accept": "application/json", **headers}
        self._timeout = timeout
        # The (method, path) pairs that have succeeded before. A 403 for one of them is treated as
        # temporary; see ``request``.
        self._allowed: set[tuple[str, str]] = set()

    @classmethod
    def from_kubeconfig(
        cls: type[_Api],
        path: str,
        timeout: float = 10.0,
        context: str | None = None,
    ) -> _Api:
        """Return a client for a context of the kubeconfig at ``path``, by default the current one.

        ``timeout`` is in seconds per request.
        """
        from kubernetes import client, config

        configuration = client.Configuration()
        configuration.connection_pool_maxsize = MAX_CONNECTIONS
        try:
            config.load_kube_config(
                config_file=path, context=context, client_configuration=configuration
            )
            configuration.proxy = _read_proxy_url(path, context)
            # Otherwise an unusable certificate or key would look like a network failure.
            if configuration.cert_file:
                ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT).load_cert_chain(
                    configuration.cert_file, configuration.key_file, password=""
                )
        # The official client raises many kinds of exceptions for an invalid kubeconfig.
        except Exception as exc:
            reason = " ".join(str(exc).split())
            found = diagnose_failure(diagnosis.KUBECONFIG_RULES, reason, path)
            raise UnreachableError(
                f"cannot read the kubeconfig {path}: {reason}",
                code="kubeconfig-unreadable",
                cause=found.cause,
                hint=found.hint,
            ) from exc
        # If the kubeconfig names no CA, trust the system's, as kubectl does. Some versions of the
        # official client would use the list of the package certifi instead:
        # https://github.com/kubernetes-client/python/issues/859
        configuration.ssl_ca_cert = (
            configuration.ssl_ca_cert or ssl.get_default_verify_paths().cafile
        )
        if configuration.proxy and not configuration.proxy.lower().startswith(PROXY_SCHEMES):
            # The message omits the URL, because it may contain credentials.
            raise UnreachableError(
                f"cannot use the proxy-url in {path}: only http and https are supported",
                code="kubeconfig-unreadable",
                hint=f"correct or remove proxy-url in {path}",
            )
        api = client.ApiClient(configuration)
        headers = {
            setting["key"]: setting["value"]
            for setting in configuration.auth_settings().values()
            if setting.get("in") == "header" and setting.get("value")
        }
        pool = api.rest_client.pool_manager.connection_from_url(configuration.host)
        log.debug("Kubernetes API: using the kubeconfig %s", sanitize(path))
        return cls(configuration.host, pool, headers, timeout, path)

    def request(
        self,
        method: str,
        path: str,
        body: Any = None,
        query: Mapping[str, str] | None = None,
        content_type: str = "application/json",
    ) -> JsonObject | None:
        """Send a request and return the parsed response, or None for a 404.

        Raises ConflictError if another client changed the object, and UnreachableError for any
        other error status. Permanent errors, such as 401, 403 or an invalid object, have
        ``retry`` set to False. A 403 is retryable if the same request succeeded before, because
        a starting API server serves requests before it has loaded the RBAC roles.
        """
        kind: RequestKind = "read" if method == "GET" else "write"
        response = self._send(kind, method, path, body, query, content_type)
        if response.status == 404:
            return None
        if response.status < 400:
            self._allowed.add((method, path))
            return _parse_json(response.data)
        reason = _parse_status_message(response.data)
        if _is_conflict(method, response):
            raise ConflictError(
                f"{method} {path}: {reason}",
                code="api-conflict",
                hint="run the same command again",
            )
        was_allowed = response.status == 403 and (method, path) in self._allowed
        error_class = _Expired if response.status == 410 else UnreachableError
        text = f"{response.status} {reason}"
        found = diagnose_failure(diagnosis.STATUS_RULES, text, self._kubeconfig)
        raise error_class(
            f"{method} {path} at {self.url} returned status {response.status}: {reason}",
            code="api-forbidden" if response.status == 403 else "api-error",
            cause=found.cause,
            retry=response.status >= 500 or response.status in TRANSIENT_STATUSES or was_allowed,
            hint=found.hint,
        )

    def close_idle_connections(self) -> None:
        """Make the next requests open new connections."""
        idle = self._pool.pool
        with idle.mutex:
            for connection in filter(None, idle.queue):
                connection.close()

    def get_text(self, path: str) -> tuple[int, str]:
        """Return the status and body of a GET request to a health endpoint."""
        response = self._send("probe", "GET", path)
        return response.status, response.data.decode("utf-8", "replace")

    def read_server_time(self) -> float:
        """Return the Unix time on an API server's clock, or 0 if its response has none."""
        parts = parsedate_tz(self._send("read", "GET", "/version").headers.get("Date"))
        return mktime_tz(parts) if parts else 0.0

    def request_status(
        self,
        method: str,
        path: str,
        body: Any,
        query: Mapping[str, str] | None = None,
        timeout: float | None = None,
    ) -> tuple[int, str]:
        """Send a request once, and return any status with the API's message.

        An eviction that a disruption budget blocks gets a 429, which must not be retried.
        """
        response = self._send("once", method, path, body, query, timeout=timeout)
        return response.status, _parse_status_message(response.data)

    def get(self, path: str) -> JsonObject | None:
        return self.request("GET", path)

    def create(self, path: str, body: Mapping[str, Any]) -> JsonObject:
        return self.request("POST", path, body) or {}

    def merge_patch(self, path: str, patch: Mapping[str, Any]) -> JsonObject | None:
        return self.request("PATCH", path, patch, content_type=MERGE_PATCH)

    def json_patch(self, path: str, patch: Sequence[Mapping[str, Any]]) -> JsonObject | None:
        """Raises ConflictError if a ``test`` operation of the patch fails."""
        return self.request("PATCH", path, list(patch), content_type=JSON_PATCH)

    def list_all(
        self,
        path: str,
        query: Mapping[str, str] | None = None,
        slim: Callable[[JsonObject], None] | None = None,
    ) -> list[JsonObject]:
        """Return all items of a collection, following pagination.

        To save memory, ``slim`` may strip each item in place before the next page is fetched.
        """
        for _ in range(MAX_LIST_ATTEMPTS):
            try:
                with _pause_garbage_collection():
                    return list(self._iterate_items(path, query or {}, slim))
            except _Expired as error:
                log.debug("Kubernetes API: the continue token for %s expired", sanitize(path))
                expired = error
        raise expired

    def _iterate_items(
        self, path: str, query: Mapping[str, str], slim: Callable[[JsonObject], None] | None
    ) -> Iterator[JsonObject]:
        token = ""
        while True:
            page_query = {**query, "limit": str(PAGE_SIZE), "continue": token}
            page = self.request("GET", path, query=page_query) or {}
            for item in page.get("items") or ():
                if slim is not None:
                    slim(item)
                yield item
            token = (page.get("metadata") or {}).get("continue") or ""
            if not token:
                return

    def _send(
        self,
        kind: RequestKind,
        method: str,
        path: str,
        body: Any = None,
        query: Mapping[str, str] | None = None,
        content_type: str = "application/json",
        timeout: float | None = None,
    ) -> Any:
        """Return urllib3's response, whatever its status."""
        # Imported late so that commands without an API client do not pay for loading urllib3.
        import urllib3

        from metalk8s_expand.platform.kubernetes.retries import build_retries

        # The API records this name as the manager of each field that we write.
        manager = FIELD_MANAGER if method in ("POST", "PUT", "PATCH") else ""
        parameters = {"fieldManager": manager, **(query or {})}
        encoded = urlencode({key: value for key, value in parameters.items() if value})
        started = time.monotonic()
        try:
            response = self._pool.urlopen(
                method,
                self._prefix + path + (f"?{encoded}" if encoded else ""),
                body=None if body is None else json.dumps(body),
                headers={**self._headers, "Content-Type": content_type},
                timeout=timeout or self._timeout,
                retries=build_retries(kind),
            )
        except urllib3.exceptions.HTTPError as exc:
            # After the last retry, urllib3 wraps the actual reason in a repetitive message.
            reason = getattr(exc, "reason", None) or exc
            _log_request(method, path, type(reason).__name__, started)
            raise self._build_connection_error(method, path, reason) from exc
        _log_request(method, path, response.status, started)
        return response

    def _build_connection_error(
        self, method: str, path: str, reason: BaseException
    ) -> UnreachableError:
        proxy = getattr(self._pool, "proxy", None)
        # The URL of a proxy may contain credentials.
        through = f", contacted through the proxy {proxy._replace(auth=None)}," if proxy else ""
        message = (
            f"the Kubernetes API at {self.url} (kubeconfig {self._kubeconfig}){through} did not"
            f" respond to {method} {path}: {quote_error(_URLLIB3_PREFIX.sub('', str(reason)))}"
        )
        found = diagnose_failure(diagnosis.CONNECTION_RULES, message, self._kubeconfig)
        return UnreachableError(message, code="api-unreachable", cause=found.cause, hint=found.hint)


class _Expired(UnreachableError):
    """The continue token of a paginated list has expired."""


def _log_request(method: str, path: str, outcome: int | str, started: float) -> None:
    elapsed_ms = (time.monotonic() - started) * 1000
    log.debug("Kubernetes API: %s %s: %s in %.0f ms", method, sanitize(path), outcome, elapsed_ms)


def _is_conflict(method: str, response: Any) -> bool:
    """Return whether an error response means that another client changed the object first.

    A new attempt may then succeed. Besides 409, the API returns 422 for a patch whose ``test``
    operation fails or whose UID belongs to another object. An invalid object also gets a 422, but
    that response names the invalid fields.
    """
    if response.status != 422 or method != "PATCH":
        return bool(response.status == 409)
    try:
        causes = (json.loads(response.data).get("details") or {}).get("causes") or ()
        fields = {cause.get("field") for cause in causes}
    except (ValueError, AttributeError, TypeError):
        return True
    return not fields or "metadata.uid" in fields


@contextmanager
def _pause_garbage_collection() -> Iterator[None]:
    """Keep Python from searching for reference cycles, which parsed JSON cannot have.

    It would scan all earlier pages again and again while a long list grows.
    """
    was_enabled = gc.isenabled()
    gc.disable()
    try:
        yield
    finally:
        if was_enabled:
            gc.enable()


def _parse_json(text: bytes) -> JsonObject:
    try:
        value = json.loads(text) if text else {}
    except (ValueError, RecursionError) as error:
        excerpt = sanitize(text.decode("utf-8", "replace"), MAX_BODY_EXCERPT_LENGTH)
        raise UnreachableError(
            f"the Kubernetes API returned invalid JSON: {excerpt}",
            code="api-invalid-response",
            hint="check that the master's kubeconfig points to a Kubernetes API server",
        ) from error
    return value if isinstance(value, dict) else {"value": value}


def _parse_status_message(data: bytes) -> str:
    """Return the error message in the body of an API response, which is a ``Status`` object.

    Entries of ``details.causes`` are appended unless the message already contains them: for a
    rejected eviction, only they name the disruption budget. Any other body is returned as text.
    """
    text = data.decode("utf-8", "replace")
    try:
        status = json.loads(text)
        message = str(status.get("message", text))
        causes = (status.get("details") or {}).get("causes") or ()
        details = [str(cause.get("message", "")) for cause in causes]
    except (ValueError, AttributeError, TypeError, RecursionError):
        return sanitize(text, MAX_REASON_LENGTH)
    new_details = [detail for detail in details if detail not in message]
    return sanitize(" ".join([message, *new_details]), MAX_REASON_LENGTH)


def _read_proxy_url(path: str, context: str | None) -> str | None:
    """Return the ``proxy-url`` of a kubeconfig, the only proxy that applies to the cluster's API.

    The client 33.1 of MetalK8s 134 ignores that field. Later ones also take a proxy from the
    environment, even for a loopback address, and 34.1.0 does so despite NO_PROXY:
    https://github.com/kubernetes-client/python/issues/2460
    """
    from kubernetes.config.kube_config import KubeConfigMerger

    kubeconfig = KubeConfigMerger(path).config
    selected = kubeconfig["contexts"].get_with_name(context or kubeconfig["current-context"])
    cluster = kubeconfig["clusters"].get_with_name(selected["context"]["cluster"])["cluster"]
    url: str | None = cluster.safe_get("proxy-url")
    return url
