{%- for plane in ("control_plane", "workload_plane") %}
{%- set current = grains.get("metalk8s", {}).get(plane ~ "_ip") %}
{%- set address = salt["metalk8s_network.get_ip_from_cidrs"](pillar.networks[plane].cidr, current_ip=current) %}
{%- if address %}
Set {{ plane }}_ip grain:
  grains.present:
    - name: metalk8s:{{ plane }}_ip
    - value: {{ address | json }}
    - onchanges_in: [{module: Drop the cached grains}]
{%- else %}
No interface of the host is in the {{ plane }} network:
  test.fail_without_changes
{%- endif %}
{% endfor %}
Drop the cached grains:
  module.run:
    - saltutil.sync_grains: []
