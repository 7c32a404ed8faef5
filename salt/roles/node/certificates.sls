{#- All certificates of this node. Keys are generated locally, and the CA minion signs according to this node's policies. -#}
{%- from "metalk8s/roles/map.jinja" import copy_of, cluster, node, pki with context %}
{%- set authorities = {"ca": "kubernetes"} %}
{%- if "etcd" in node.roles %}{% do authorities.update({"etcd/ca": "etcd"}) %}{% endif %}
{%- if "master" in node.roles %}{% do authorities.update({"front-proxy-ca": "front_proxy"}) %}{% endif %}
{%- if node.name == pillar.metalk8s.ca_server %}
include:
  - metalk8s.roles.ca
{% else %}
{%- for path, name in authorities | dictsort %}
{{ copy_of("Trust the CA " ~ name, pki ~ "/" ~ path ~ ".crt", "authorities", name,
           require_in=[{"metalk8s_expand_certificates": "Issue the certificates"}]) }}
{% endfor %}
{%- endif %}
Issue the certificates:
  metalk8s_expand_certificates.signed:
    - name: {{ node.name }}
    - certificates: {{ pillar.metalk8s.certificates | json }}
    - contents: {{ pillar.metalk8s.certificate_contents | json }}
    - days_remaining: {{ cluster.get("certificate_renew_days", 30) }}
{%- if node.name == pillar.metalk8s.ca_server %}
    - require:
{%- for name in ("kubernetes", "etcd-ca", "front-proxy-ca") %}
      - x509: Self-sign the CA {{ name }}
{%- endfor %}
{%- else %}
    - ca_server: {{ pillar.metalk8s.ca_server }}
{%- endif %}
