{#- Everything that a host needs before it joins, without any effect on the cluster. Apply it with the pillar key
    orchestrate:phase set to "prepare". -#}
{%- from "metalk8s/roles/map.jinja" import node with context %}
include:
  - metalk8s.roles.node
{%- for role in ("etcd", "master") if role in node.roles %}
  - metalk8s.roles.{{ role }}
{%- endfor %}
