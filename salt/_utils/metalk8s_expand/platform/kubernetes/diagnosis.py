"""The cause of a failed Kubernetes API request, and the next step.

Here the cause of a rule is a name, which becomes the ``cause`` of the error.
"""

from __future__ import annotations

from collections.abc import Iterable

from metalk8s_expand.platform.documentation import locate_document
from metalk8s_expand.platform.failure_rules import ANYTHING, Diagnosis, FailureRule, diagnose

# Callers rely on this cause for every 403.
FORBIDDEN = "forbidden"
RBAC_MANIFEST = "expand-rbac.yaml.j2"

_FOLLOW_MESSAGE = "fix what the API server's message names, then run the same command again"
_RENEW = "renew the credentials in {kubeconfig}, as {docs}/troubleshoot.md shows"
_CHECK_SERVERS = "check the API server and etcd on each control-plane node"
_LIST_SERVERS = "crictl ps --all --name 'kube-apiserver|etcd'"

# These match the message of the official client.
KUBECONFIG_RULES = (
    FailureRule(
        r"Expected object with name .+ in .*/contexts list",
        "context-unknown",
        "correct metalk8s_expand:context or kubernetes.context in /etc/salt/master.d, or else"
        " current-context in {kubeconfig}",
    ),
    FailureRule(
        ANYTHING,
        "kubeconfig-invalid",
        "restore {kubeconfig} and the files that it names, or set metalk8s_expand:kubeconfig or"
        " kubernetes.kubeconfig in /etc/salt/master.d to one that the Salt master can read",
    ),
)

# These match the status, a space and the API server's message.
STATUS_RULES = (
    # The API server does not say what is wrong with the credentials.
    FailureRule(r"^401 ", "unauthorized", _RENEW),
    FailureRule(r'^403 .*User "system:anonymous" cannot ', FORBIDDEN, _RENEW),
    FailureRule(
        r'^403 .*User "metalk8s-expand" cannot ',
        FORBIDDEN,
        "grant the permissions that this release needs, on the bootstrap node",
        "kubectl --kubeconfig /etc/kubernetes/admin.conf apply -f {manifest}",
    ),
    FailureRule(
        r'^403 .*User "(?P<user>[^"]+)" cannot ',
        FORBIDDEN,
        "bind the user {user} to the roles in {manifest}",
    ),
    FailureRule(r"^403 ", FORBIDDEN, _FOLLOW_MESSAGE),
    FailureRule(
        r'admission webhook "[^"]+" denied|ValidatingAdmissionPolicy ',
        "admission-denied",
        "meet the rule of this webhook or policy, or exempt the request from it",
    ),
    FailureRule(
        r"failed calling webhook ",
        "webhook-failed",
        "repair this webhook, or delete it if it is obsolete; to find it, on the bootstrap node",
        "kubectl --kubeconfig /etc/kubernetes/admin.conf"
        " get validatingwebhookconfigurations,mutatingwebhookconfigurations",
    ),
    FailureRule(
        r"database space exceeded",
        "etcd-out-of-space",
        "free space in etcd and disarm its NOSPACE alarm, as {docs}/repair-etcd.md shows",
    ),
    FailureRule(r"^429 ", "too-many-requests", "wait, then run the same command again"),
    FailureRule(r"^(408|410) ", "request-expired", "run the same command again"),
    FailureRule(r"^5", "server-error", _CHECK_SERVERS, _LIST_SERVERS),
    FailureRule(ANYTHING, "request-rejected", _FOLLOW_MESSAGE),
)

# These match our message for a request without a response, which ends with that of urllib3.
CONNECTION_RULES = (
    FailureRule(
        r"certificate has expired",
        "server-certificate-expired",
        "renew the API server's certificate on each control-plane node; to see its date there",
        "openssl x509 -noout -enddate -in /etc/kubernetes/pki/apiserver.crt",
    ),
    FailureRule(
        r"certificate is not yet valid",
        "server-certificate-not-yet-valid",
        "correct the clock of the bootstrap or the control-plane node; to compare them, on each",
        "date -u",
    ),
    FailureRule(
        r"certificate is not valid for |doesn't match ",
        "server-certificate-name-mismatch",
        "set the server in {kubeconfig} to a name or address in the API server's certificate",
    ),
    FailureRule(
        r"certificate verify failed",
        "server-certificate-untrusted",
        "set the server and the certificate authority in {kubeconfig} to those of this cluster",
    ),
    FailureRule(
        r"through the proxy ",
        "proxy-failed",
        "repair the proxy, or remove proxy-url from {kubeconfig}",
    ),
    FailureRule(
        r"Failed to resolve|Name or service not known|name resolution",
        "name-does-not-resolve",
        "correct the server in {kubeconfig}, or add its name to DNS",
    ),
    FailureRule(r"WRONG_VERSION_NUMBER", "not-tls", "correct the server in {kubeconfig}"),
    # Every node runs a load balancer for the API servers at this address.
    FailureRule(
        r"//127\.0\.0\.1:7443 .*Connection refused",
        "connection-refused",
        "start apiserver-proxy on the bootstrap node, as {docs}/troubleshoot.md shows",
    ),
    FailureRule(r"Connection refused", "connection-refused", _CHECK_SERVERS, _LIST_SERVERS),
    FailureRule(
        r"No route to host|Network is unreachable",
        "no-route",
        "check that the server in {kubeconfig} is up, and that no firewall blocks its port",
    ),
    FailureRule(r"timed out", "time-out", _CHECK_SERVERS, _LIST_SERVERS),
    FailureRule(ANYTHING, "connection-closed", _CHECK_SERVERS, _LIST_SERVERS),
)


def diagnose_failure(rules: Iterable[FailureRule], text: str, kubeconfig: str) -> Diagnosis:
    locations = {"docs": locate_document("docs"), "manifest": locate_document(RBAC_MANIFEST)}
    return next(diagnose(rules, text, kubeconfig=kubeconfig, **locations))
