{#- The states that every node needs: container runtime, certificates, the local API proxy and the kubelet. -#}
{%- from "metalk8s/roles/map.jinja" import fence with context %}
include:
  - metalk8s.roles.node.runtime
  - metalk8s.roles.node.certificates
  - metalk8s.roles.node.apiserver_proxy
  - metalk8s.roles.node.kubelet

{{ fence("change this host") }}
