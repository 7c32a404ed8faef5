{#- Salt 3006 knows Rocky Linux. A minion that still has Salt 3002 loses its package module here. -#}
{%- for grain, value in (("os", "CentOS"), ("os_family", "RedHat")) if grains.osfullname == "Rocky Linux" and grains[grain] == value %}
Delete the grain {{ grain }}:
  grains.absent:
    - name: {{ grain }}
    - destructive: True
{% endfor %}
Drop the cached grains:
  module.run:
    - saltutil.sync_grains: []
