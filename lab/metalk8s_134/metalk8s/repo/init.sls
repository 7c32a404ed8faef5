{%- from "metalk8s/macro.sls" import packages, repository with context %}
{#- The bootstrap node is deployed without a master, and so without endpoints. #}
{%- if "endpoints" in pillar.metalk8s and not pillar.metalk8s.endpoints.repositories | selectattr("ready") | list %}
{{ raise("No Ready repositories endpoint available") }}
{%- endif %}
Install the versionlock plugin:
  pkg.installed:
    - name: python3-dnf-plugin-versionlock
    - refresh: False

Configure metalk8s-scality repository:
  pkgrepo.managed:
    - name: metalk8s-scality
    - humanname: MetalK8s
    - baseurl: {{ repository }}
    - gpgcheck: 0
    {#- As in the original, this is not dnf's repo_gpgcheck, which is therefore inherited. #}
    - repo_gpg_check: 0
    - refresh: False

{#- Only this finds a conflict: Salt lets dnf erase conflicting packages. #}
Check packages availability:
  cmd.run:
    - name: >-
        yum install --assumeyes --setopt=tsflags=test --disableplugin=versionlock python3-dnf-plugin-versionlock
        {% for name, package in packages.items() %}{{ name }}-{{ package.version }} {% endfor %}
    - require: [{pkg: Install the versionlock plugin}]
    - onchanges: [{pkgrepo: Configure metalk8s-scality repository}]
