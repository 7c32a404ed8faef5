{#- Salt only finds this file if it did not read the guard's top.sls. See isolation.py. -#}
{%- if sls is defined and sls == "metalk8s_expand" -%}
include:
  - metalk8s_expand_isolated
  - metalk8s_expand_original
{% else -%}
  {#- Another template imports the declaration, which is the next file with this name. -#}
  {%- set _paths = [] -%}
  {%- for root in opts["pillar_roots"][saltenv] -%}
    {%- if salt["file.file_exists"](root ~ "/metalk8s_expand.sls") -%}
      {%- do _paths.append(root ~ "/metalk8s_expand.sls") -%}
    {%- endif -%}
  {%- endfor -%}
  {%- extends _paths[1] -%}
{%- endif -%}
