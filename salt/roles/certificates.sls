{#- Renew the certificates of this node that expire soon. Only the kubelet has to be restarted; the control-plane
    components reload their files. -#}
{%- from "metalk8s/roles/map.jinja" import fence, node with context %}
include:
  - metalk8s.roles.node.certificates
{%- if node.name == pillar.metalk8s.ca_server %}
  - metalk8s.roles.bootstrap.salt_api
{%- endif %}

{{ fence("renew its certificates") }}

Reload the renewed certificates:
  metalk8s_expand_certificates.served:
    - name: {{ node.name }}
    - certificates: {{ pillar.metalk8s.certificates | json }}
    - address: {{ node.address | json }}
    - require:
      - metalk8s_expand_certificates: Issue the certificates
