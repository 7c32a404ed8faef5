{#- A TCP proxy at 127.0.0.1:7443 in front of every API server, so that no client depends on a single one. -#}
{%- from "metalk8s/roles/map.jinja" import copy_of, node, pki with context %}
{%- set is_update = pillar.get("orchestrate", {}).get("reload_proxy") %}
{%- if node.name == pillar.metalk8s.ca_server %}
include:
  - metalk8s.roles.ca
{%- else %}
{{ copy_of("Trust the cluster's CA", pki ~ "/ca.crt", "authorities", "kubernetes", require_in=[{"service": "Run the API proxy"}]) }}
{%- endif %}

Configure the API proxy:
  file.managed:
    - name: /etc/metalk8s/apiserver-proxy.cfg
    - source: salt://metalk8s/roles/node/files/apiserver-proxy.cfg.j2
    - template: jinja
    - makedirs: True
{%- if is_update %}
    - check_cmd: /usr/local/bin/haproxy -c -f
{%- endif %}
    - context:
        servers: {{ pillar.metalk8s.api_servers | json }}
        authority: {{ pki }}/ca.crt

Install the API proxy's unit:
  file.managed:
    - name: /etc/systemd/system/apiserver-proxy.service
    - source: salt://metalk8s/roles/node/files/apiserver-proxy.service

Run the API proxy:
  service.running:
    - name: apiserver-proxy
    - enable: True
    - reload: True
    - require:
      - file: Install the API proxy's unit
    - watch:
      - file: Configure the API proxy
{%- if is_update %}
      - test: Request a reload of the API proxy

{#- An interrupted update may have written the file without reloading the proxy. #}
Request a reload of the API proxy:
  test.succeed_with_changes: []
{%- endif %}
