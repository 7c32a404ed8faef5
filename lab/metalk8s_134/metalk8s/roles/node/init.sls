{#- This project's node role, with MetalK8s's API proxy: a static Pod, which the kubelet itself needs. -#}
{%- from "metalk8s/roles/map.jinja" import fence with context %}
include:
  - metalk8s.kubernetes.kubelet.installed
  - metalk8s.internal.preflight
  - metalk8s.roles.node.runtime
  - metalk8s.image-cache
  - metalk8s.roles.node.certificates
  - metalk8s.kubernetes.apiserver-proxy
  - metalk8s.roles.node.kubelet

{{ fence("change this host") }}
