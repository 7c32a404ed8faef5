"""Find the cause of a failed Kubernetes API request, and the commands that repair it."""

from __future__ import annotations

import datetime
import json
import os
import re
import shlex
import socket
import ssl
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from functools import cached_property
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

from metalk8s_expand.platform.documentation import locate_document
from metalk8s_expand.platform.errors import UnreachableError
from metalk8s_expand.platform.messages import Command, Hint, Text, chain_commands
from metalk8s_expand.platform.salt import saltenv
from metalk8s_expand.platform.salt.file_server import FileServer
from metalk8s_expand.platform.salt.master import get_master_node

METALK8S_KUBECONFIG = "/etc/salt/master-kubeconfig.conf"
METALK8S_KUBECONFIG_SLS = "metalk8s.salt.master.kubeconfig"
METALK8S_REPOSITORY_PORT = 8080
ADMIN_KUBECONFIG = "/etc/kubernetes/admin.conf"
# Without MetalK8s, these kubeconfigs refer to certificates that CERTIFICATES_SLS renews.
STANDALONE_KUBECONFIGS = (
    METALK8S_KUBECONFIG,
    ADMIN_KUBECONFIG,
    "/etc/salt/metalk8s-expand.kubeconfig",
)
CERTIFICATES_SLS = "metalk8s.roles.certificates"
ADDONS_SLS = "metalk8s.roles.addons"
RBAC_MANIFEST = "expand-rbac.yaml.j2"
# The user to which that manifest grants its permissions.
RBAC_USER = "metalk8s-expand"
SELECT_KUBECONFIG = (
    "set metalk8s_expand:kubeconfig or kubernetes.kubeconfig in /etc/salt/master.d to a working"
    " kubeconfig that the Salt master can read"
)


# The ``cause`` of the error for a 403 response.
FORBIDDEN = "forbidden"
# Every node runs a load balancer for the API servers at this address.
LOCAL_PROXY = "127.0.0.1:7443"
API_LOG = "/var/log/containers/kube-apiserver-*.log on the control-plane nodes"
_TIME = "%Y-%m-%d %H:%M UTC"
_CHECK_API_SERVERS = Hint(
    "check the API server and etcd on each control-plane node: ",
    Command("crictl ps --all --name 'kube-apiserver|etcd'"),
)
_CHECK_CLOCKS = Hint(
    "compare the clocks of the bootstrap and control-plane nodes, with this on each: ",
    Command("date -u"),
)
_FOLLOW_MESSAGE = "fix what the API server's message names, then run the same command again"

# The results of OpenSSL's certificate verification (X509_V_ERR_…).
_NOT_YET_VALID = 9
_EXPIRED = 10
_NAME_MISMATCHES = (62, 64)

_RBAC_DENIAL = re.compile(r'User "([^"]+)" cannot ')
_WEBHOOK_DENIAL = re.compile(r'admission webhook "([^"]+)" denied')
_WEBHOOK_FAILURE = re.compile(r'failed calling webhook "([^"]+)"')
_POLICY_DENIAL = re.compile(r"ValidatingAdmissionPolicy '([^']+)'")
_UNKNOWN_CONTEXT = re.compile(r"Expected object with name (.+) in .*/contexts list")
_LIST_WEBHOOKS = Hint(
    "list the webhooks on the bootstrap node: ",
    Command(
        "kubectl --kubeconfig /etc/kubernetes/admin.conf get"
        " validatingwebhookconfigurations,mutatingwebhookconfigurations"
    ),
)


# Suggest the commands that repair the master's access to the Kubernetes API.
#
# They depend on who manages the kubeconfig: MetalK8s, this project's states, or the operator. The
# API cannot be asked, so a state is suggested only if the master's file server has it.


@dataclass(frozen=True)
class Repairs:
    """The hints for one kubeconfig. The file server is read only when a hint is needed."""

    kubeconfig: str = ""
    # The Salt master's configuration. Without it, the hints name no state.
    opts: Mapping[str, Any] = field(default_factory=dict)

    def replace_kubeconfig(self) -> Text:
        return self._rewrite_with_metalk8s() or SELECT_KUBECONFIG

    def renew_client_certificate(self) -> Text:
        """Return the hint for a client certificate that has expired or is from another CA."""
        if hint := self._rewrite_with_metalk8s():
            return hint
        if self.kubeconfig in STANDALONE_KUBECONFIGS and (command := self._renew_standalone()):
            return Hint("renew it on the master: ", command)
        return (
            "on the bootstrap node, sign a new client certificate with the cluster's CA as"
            f" described in {locate_document('docs/restrict-kubeconfig.md')}, and put it in the"
            " kubeconfig"
        )

    def renew_server_certificate(self) -> Hint:
        if command := self._renew_standalone():
            return Hint(
                "renew the bootstrap node's certificates on the master: ",
                command,
                f"; for the other nodes, see {locate_document('docs/standalone.md')}",
            )
        return Hint(
            "renew the API server's certificate on each control-plane node where it has"
            " expired; show the date there: ",
            Command("openssl x509 -noout -enddate -in /etc/kubernetes/pki/apiserver.crt"),
        )

    def grant_permissions(self, user: str = RBAC_USER) -> Text:
        manifest = locate_document(RBAC_MANIFEST)
        if user != RBAC_USER:
            return (
                f"bind the user {user} to the roles in {manifest}, which names only the user"
                f" {RBAC_USER}, or {SELECT_KUBECONFIG}"
            )
        if environment := self._find_saltenv(ADDONS_SLS):
            command = self._format_salt("state.apply", ADDONS_SLS, f"saltenv={environment}")
            return Hint("grant the permissions that this release needs, on the master: ", command)
        command = Command(
            shlex.join(["kubectl", "--kubeconfig", ADMIN_KUBECONFIG, "apply", "-f", manifest])
        )
        return Hint(
            "grant the permissions that this release needs, on the bootstrap node: ", command
        )

    def start_local_proxy(self) -> Hint:
        if self._find_saltenv(CERTIFICATES_SLS) and not self._find_saltenv(METALK8S_KUBECONFIG_SLS):
            return Hint(
                "start it on the bootstrap node: ", Command("systemctl restart apiserver-proxy")
            )
        return Hint(
            "the kubelet runs it as the static Pod apiserver-proxy; check both on the"
            " bootstrap node: ",
            Command("systemctl status kubelet && crictl ps --all --name nginx"),
        )

    def _rewrite_with_metalk8s(self) -> Hint | None:
        if self.kubeconfig != METALK8S_KUBECONFIG:
            return None
        environment = self._find_saltenv(METALK8S_KUBECONFIG_SLS)
        if environment is None:
            return None
        words = ["salt-call", "state.sls", METALK8S_KUBECONFIG_SLS]
        # With several versions installed, the minion's configuration has the right saltenv.
        if len(self._saltenvs) == 1:
            words.append(f"saltenv={environment}")
        # The state also configures the package repositories. MetalK8s looks up their address with
        # the very kubeconfig that is broken, and the state does not render without it.
        endpoint = {"ip": self.opts.get("interface"), "ports": {"http": METALK8S_REPOSITORY_PORT}}
        pillar = {"metalk8s": {"endpoints": {"repositories": endpoint}}}
        argument = shlex.quote(json.dumps(pillar, separators=(",", ":")))
        return Hint(
            "let MetalK8s write a new kubeconfig, on the bootstrap node: ",
            Command(f"{shlex.join(words)} pillar={argument}"),
        )

    def _renew_standalone(self) -> Command | None:
        environment = self._find_saltenv(CERTIFICATES_SLS)
        if environment is None:
            return None
        refresh = self._format_salt("saltutil.refresh_pillar", "wait=True")
        renew = self._format_salt("state.apply", CERTIFICATES_SLS, f"saltenv={environment}")
        return chain_commands(refresh, renew)

    def _format_salt(self, *words: str) -> Command:
        return Command(shlex.join(["salt", get_master_node(self.opts), *words]))

    def _find_saltenv(self, sls: str) -> str | None:
        """Return the newest saltenv that has this SLS, or None."""
        try:
            return next((name for name in self._saltenvs if self._files.has_sls(sls, name)), None)
        except UnreachableError:
            return None

    @cached_property
    def _saltenvs(self) -> list[str]:
        """The names of the saltenvs that deploy nodes, the newest first."""
        roots = self.opts.get("file_roots") or {}
        names = [name for name in roots if name.startswith(saltenv.PREFIX)]
        return sorted(names, key=lambda name: [*map(int, re.findall(r"\d+", name))], reverse=True)

    @cached_property
    def _files(self) -> FileServer:
        return FileServer(self.opts)


@dataclass(frozen=True)
class Diagnosis:
    """Why a request failed. Whatever is not known is left empty."""

    cause: str | None = None
    # What the error message should add to the server's or the library's own words.
    detail: str = ""
    hint: Text | None = None
    log: str | None = None

    def explain(self, outcome: str) -> str:
        return f"{self.detail}; {outcome}" if self.detail else outcome


@dataclass(frozen=True)
class ApiDiagnoser:
    """Explains the failures of one API client."""

    url: str
    repairs: Repairs = field(default_factory=Repairs)
    # The official client copies embedded certificates to temporary files, so these are paths.
    certificate: str = ""
    authority: str = ""
    has_token: bool = False

    def diagnose_status(self, status: int, reason: str) -> Diagnosis:
        """Explain a response with an error status. ``reason`` is the API server's message."""
        if status == 401:
            return self._diagnose_credentials()
        if diagnosis := _diagnose_admission(status, reason):
            return diagnosis
        if status == 403:
            return self._diagnose_forbidden(reason)
        return _diagnose_server_failure(status, reason)

    def diagnose_connection(self, error: BaseException, has_proxy: bool) -> Diagnosis:
        """Explain a request that got no response. ``error`` is urllib3's exception."""
        from urllib3 import exceptions

        errors = list(_unwrap(error))

        def find(*kinds: type[BaseException]) -> BaseException | None:
            return next((inner for inner in errors if isinstance(inner, kinds)), None)

        if rejection := find(ssl.SSLCertVerificationError, ssl.CertificateError):
            return self._diagnose_server_certificate(getattr(rejection, "verify_code", None))
        hint: Text
        if has_proxy:
            hint = (
                f"check the proxy, or remove proxy-url from {self._kubeconfig} if the master can"
                " reach the API without it"
            )
            return Diagnosis("proxy-failed", hint=hint)
        if find(socket.gaierror):
            host = shlex.quote(urlsplit(self.url).hostname or "")
            hint = Hint(
                f"correct the server in {self._kubeconfig}, or add the name to DNS; test"
                " it on the master: ",
                Command(f"getent hosts {host}"),
            )
            return Diagnosis("name-does-not-resolve", hint=hint)
        if getattr(find(ssl.SSLError), "reason", None) == "WRONG_VERSION_NUMBER":
            hint = f"correct the server in {self._kubeconfig}"
            return Diagnosis("not-tls", "that port does not speak TLS", hint)
        if find(ConnectionRefusedError):
            return self._diagnose_refusal()
        timed_out = find(TimeoutError) is not None
        # NewConnectionError is a subclass of ConnectTimeoutError, and also covers a missing route.
        connected = find(exceptions.ConnectTimeoutError) is None
        return self._diagnose_no_response(connected, timed_out)

    @property
    def _endpoint(self) -> str:
        return urlsplit(self.url).netloc.rpartition("@")[2]

    @property
    def _kubeconfig(self) -> str:
        return self.repairs.kubeconfig or "the kubeconfig"

    def _diagnose_no_response(self, connected: bool, timed_out: bool) -> Diagnosis:
        if not connected:
            hint = (
                f"check that the machine at {self._endpoint} is up, that no firewall blocks the"
                f" port, and that the server in {self._kubeconfig} is right"
            )
            return Diagnosis("time-out" if timed_out else "no-route", hint=hint)
        detail = ""
        if self._endpoint == LOCAL_PROXY:
            detail = "the local API proxy is running, but no API server behind it responds"
        cause = "time-out" if timed_out else "connection-closed"
        return Diagnosis(cause, detail, _CHECK_API_SERVERS, API_LOG)

    def _diagnose_refusal(self) -> Diagnosis:
        if self._endpoint == LOCAL_PROXY:
            detail = "the local API proxy is not running"
            return Diagnosis("connection-refused", detail, self.repairs.start_local_proxy())
        hint = Hint(
            f"if {self._endpoint} is not the API's address, correct the server in"
            f" {self._kubeconfig}; otherwise ",
            _CHECK_API_SERVERS,
        )
        return Diagnosis("connection-refused", hint=hint, log=API_LOG)

    def _diagnose_credentials(self) -> Diagnosis:
        """The API server responds with a bare "Unauthorized" whatever the reason."""
        kubeconfig = f"the kubeconfig {self.repairs.kubeconfig}"
        subject = f"the client certificate in {kubeconfig}"
        if Path(self.certificate).name.encode() in _read_bytes(self.repairs.kubeconfig):
            subject = f"the client certificate {self.certificate} of {kubeconfig}"
        if self.certificate and (diagnosis := self._diagnose_client_certificate(subject)):
            return diagnosis
        if self.has_token:
            detail = f"the token in {kubeconfig} is invalid, expired or revoked"
            return Diagnosis("token-rejected", detail, f"put a new token in {self._kubeconfig}")
        if not self.certificate:
            detail = f"{kubeconfig} has no client certificate and no token"
            return Diagnosis("credentials-missing", detail, self.repairs.replace_kubeconfig())
        hint = Hint(
            "the API server's log has the reason; to rule out a wrong time, ", _CHECK_CLOCKS
        )
        return Diagnosis("unauthorized", f"{subject} is rejected", hint, API_LOG)

    def _diagnose_client_certificate(self, subject: str) -> Diagnosis | None:
        chain = _load_certificates(self.certificate)
        if not chain:
            return None
        now = datetime.datetime.now(datetime.timezone.utc)
        start, end = chain[0].not_valid_before_utc, chain[0].not_valid_after_utc
        authorities = _load_certificates(self.authority)
        if end < now:
            cause, detail = "client-certificate-expired", f"expired on {end:{_TIME}}"
        elif start > now:
            detail = f"{subject} is not valid until {start:{_TIME}}, and it is now {now:{_TIME}}"
            hint = Hint(_CHECK_CLOCKS, "; correct any that is wrong, or wait until that time")
            return Diagnosis("client-certificate-not-yet-valid", detail, hint)
        elif authorities and not any(_is_signed_by(chain[-1], ca) for ca in authorities):
            cause = "client-certificate-untrusted"
            issuer = chain[-1].issuer.rfc4514_string()
            detail = f"is not signed by this cluster's CA (issuer: {issuer})"
        else:
            return None
        return Diagnosis(cause, f"{subject} {detail}", self.repairs.renew_client_certificate())

    def _diagnose_forbidden(self, reason: str) -> Diagnosis:
        denial = _RBAC_DENIAL.search(reason)
        if denial is None:
            # Quotas and terminating Namespaces also cause a 403, and the message explains those.
            return Diagnosis(FORBIDDEN, hint=_FOLLOW_MESSAGE)
        if denial[1] == "system:anonymous":
            anonymous = self._diagnose_credentials()
            return Diagnosis(FORBIDDEN, anonymous.detail, anonymous.hint)
        return Diagnosis(FORBIDDEN, hint=self.repairs.grant_permissions(denial[1]))

    def _diagnose_server_certificate(self, verify_code: int | None) -> Diagnosis:
        now = datetime.datetime.now(datetime.timezone.utc).strftime(_TIME)
        hint: Text
        if verify_code == _EXPIRED:
            detail = f"the certificate of the API server or of its CA has expired (it is now {now})"
            hint = self.repairs.renew_server_certificate()
            return Diagnosis("server-certificate-expired", detail, hint)
        if verify_code == _NOT_YET_VALID:
            detail = f"the API server's certificate is not valid yet (it is now {now})"
            return Diagnosis("server-certificate-not-yet-valid", detail, _CHECK_CLOCKS)
        # urllib3 raises an error without a code if it compares the names itself.
        if verify_code in (*_NAME_MISMATCHES, None):
            hint = Hint(
                f"set the server in {self._kubeconfig} to a name or address in the"
                " certificate; list them on a control-plane node: ",
                Command(
                    "openssl x509 -noout -ext subjectAltName -in /etc/kubernetes/pki/apiserver.crt"
                ),
            )
            detail = "the API server's certificate is for another name"
            return Diagnosis("server-certificate-name-mismatch", detail, hint)
        hint = (
            f"check that the server in {self._kubeconfig} belongs to this cluster; if it does, set"
            " certificate-authority there to /etc/kubernetes/pki/ca.crt, and remove"
            " certificate-authority-data"
        )
        detail = "the kubeconfig's CA did not sign the API server's certificate"
        return Diagnosis("server-certificate-untrusted", detail, hint)


def diagnose_kubeconfig(path: str, error: Exception, repairs: Repairs) -> Diagnosis:
    """Explain why a kubeconfig could not be loaded. ``error`` is the official client's."""
    if not os.path.exists(path):
        detail = "it does not exist"
    elif not os.path.isfile(path):
        detail = "it is not a file"
    elif not os.access(path, os.R_OK):
        hint = f"let the user that runs the Salt master (ID {os.getuid()}) read {path}"
        return Diagnosis(detail="permission denied", hint=hint)
    elif os.path.getsize(path) == 0:
        detail = "it is empty"
    elif missing := re.match(r"File does not exists?: (.+)", str(error)):
        hint = f"restore {missing[1]} where the Salt master can read it, or correct {path}"
        return Diagnosis(detail=f"it refers to {missing[1]}, which does not exist", hint=hint)
    elif context := _UNKNOWN_CONTEXT.search(str(error)):
        hint = (
            "correct metalk8s_expand:context or kubernetes.context in /etc/salt/master.d; if"
            f" neither is set, correct current-context in {path}"
        )
        return Diagnosis(detail=f"it has no context named {context[1]}", hint=hint)
    elif isinstance(error, ssl.SSLError):
        detail = f"a certificate or key in it is invalid, or they do not match: {error}"
    else:
        detail = " ".join(str(error).split())
    return Diagnosis(detail=detail, hint=repairs.replace_kubeconfig())


def _diagnose_server_failure(status: int, reason: str) -> Diagnosis:
    """Explain an error status that has nothing to do with the client's identity."""
    hint: Text
    if "database space exceeded" in reason:
        hint = (
            "etcd has reached its quota and accepts no writes; compact and defragment it, then"
            f" disarm the NOSPACE alarm; see {locate_document('docs/repair-etcd.md')}"
        )
        return Diagnosis("etcd-out-of-space", hint=hint)
    if status == 429:
        hint = "the API server is overloaded; wait, then run the same command again"
        return Diagnosis("too-many-requests", hint=hint)
    if status in (408, 410):
        return Diagnosis(hint="run the same command again")
    if status >= 500:
        hint = Hint("run the same command again; if it fails again, ", _CHECK_API_SERVERS)
        return Diagnosis("server-error", hint=hint, log=API_LOG)
    return Diagnosis(hint=_FOLLOW_MESSAGE)


def _diagnose_admission(status: int, reason: str) -> Diagnosis | None:
    # Callers rely on this cause for every 403.
    denied = FORBIDDEN if status == 403 else "admission-denied"
    hint: Text
    if match := _WEBHOOK_DENIAL.search(reason):
        hint = Hint(
            f"meet the rule of the webhook {match[1]}, or exempt this request; ", _LIST_WEBHOOKS
        )
        return Diagnosis(denied, hint=hint)
    if match := _POLICY_DENIAL.search(reason):
        hint = f"meet the rule of the ValidatingAdmissionPolicy {match[1]}, or exempt this request"
        return Diagnosis(denied, hint=hint)
    if match := _WEBHOOK_FAILURE.search(reason):
        hint = Hint(
            f"repair the service behind the webhook {match[1]}, or delete its"
            " configuration if it is obsolete; ",
            _LIST_WEBHOOKS,
        )
        return Diagnosis("webhook-failed", hint=hint)
    return None


def _read_bytes(path: str) -> bytes:
    try:
        return Path(path).read_bytes()
    except OSError:
        return b""


def _load_certificates(path: str) -> list[Any]:
    from cryptography import x509

    try:
        return x509.load_pem_x509_certificates(_read_bytes(path))
    except ValueError:
        return []


def _is_signed_by(certificate: Any, authority: Any) -> bool:
    from cryptography.exceptions import InvalidSignature

    # Names are not enough: the CAs of two clusters usually have the same name.
    try:
        certificate.verify_directly_issued_by(authority)
    except (ValueError, TypeError, InvalidSignature):
        return False
    return True


def _unwrap(error: BaseException) -> Iterator[BaseException]:
    """Yield an exception and all those that it wraps. urllib3 wraps them in several ways."""
    pending = [error]
    seen = set()
    while pending:
        current = pending.pop()
        if id(current) in seen:
            continue
        seen.add(id(current))
        yield current
        wrapped = (current.__cause__ or current.__context__, *current.args)
        pending += [inner for inner in wrapped if isinstance(inner, BaseException)]
