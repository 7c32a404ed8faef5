{#- This neither starts nor enables the kubelet. -#}
{%- from "metalk8s/macro.sls" import install_package with context %}
include:
  - metalk8s.container-engine
{{ install_package("kubelet") }}
