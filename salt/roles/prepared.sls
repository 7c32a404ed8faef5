{#- The software that a host needs before it joins. Apply it with the pillar key orchestrate:phase set to "prepare". -#}
{%- from "metalk8s/roles/map.jinja" import fence with context %}
include:
  - metalk8s.roles.node.runtime

{{ fence("change this host") }}
