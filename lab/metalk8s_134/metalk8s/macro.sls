{#- A host whose grain `os` has no entry gets any version of a package, and no lock. -#}
{%- import_json "metalk8s/versions.json" as versions %}
{%- set by_release = versions.packages.get(grains.os | lower) %}
{%- set packages = by_release[grains.osmajorrelease | string] if by_release else {} %}
{%- set repository = pillar.metalk8s.cluster.artifacts.url ~ "/" ~ versions.metalk8s.version %}

{%- macro install_package(name) %}
Install {{ name }}:
  pkg.installed:
    - name: {{ name }}
    {%- if name in packages %}
    - version: {{ packages[name].version }}
    - hold: True
    - update_holds: True
    {%- endif %}
    - refresh: False
    - require: [{cmd: Check packages availability}]
{%- endmacro %}
