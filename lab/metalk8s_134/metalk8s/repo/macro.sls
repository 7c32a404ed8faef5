{%- from "metalk8s/map.jinja" import repo with context %}
{%- macro build_image_name(name) -%}
{{ repo.registry_endpoint }}/{{ saltenv }}/{{ name }}:{{ repo.images[name].version }}
{%- endmacro %}
