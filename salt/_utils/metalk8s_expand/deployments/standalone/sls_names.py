"""The names of the SLS that only this project ships."""

RENEWAL = "metalk8s.orchestrate.renew_certificates"
APISERVER_PROXY = "metalk8s.roles.node.apiserver_proxy"
