{%- from "metalk8s/macro.sls" import install_package with context %}
include:
  - metalk8s.repo
{{ install_package("salt-minion") }}
    - require_in: [{file: Fetch salt-minion.tar}, {file: Pin the master's public key}]
