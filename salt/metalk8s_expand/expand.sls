{#- Expand the cluster from an SLS file. The pillar key ``metalk8s_expand_run`` holds the arguments for the runner's
    ``expand``, such as nodes and max_parallel. Without it, all declared nodes are
    added. With test=True, the state only shows what it would change. -#}
{%- set options = pillar.get("metalk8s_expand_run") or {} %}
{%- if options is not mapping %}
{{ raise("the pillar metalk8s_expand_run is not a mapping: write the arguments of expand below it") }}
{%- endif %}
{%- set arguments = [] %}
{%- for key, value in options.items() %}
{%- do arguments.append({key: value}) %}
{%- endfor %}

Expand the cluster:
  metalk8s_expand.expanded: {{ arguments | json }}
