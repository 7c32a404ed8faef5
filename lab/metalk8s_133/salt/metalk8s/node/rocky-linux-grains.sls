{#- Salt 3002 does not know Rocky Linux, and would have no package module there. -#}
{%- for grain, value in {"os": "CentOS", "os_family": "RedHat"}.items() if grains[grain] == "Rocky" %}
Set {{ grain }} grain:
  grains.present:
    - name: {{ grain }}
    - value: {{ value }}
{% endfor %}
