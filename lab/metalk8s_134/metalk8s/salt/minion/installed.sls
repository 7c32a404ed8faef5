{%- from "metalk8s/macro.sls" import install_package, packages with context %}
{%- set package = "salt-minion" ~ ("-" ~ packages["salt-minion"].version if packages else "") %}
{%- set is_other_version = "rpm --query salt-minion && ! rpm --query " ~ package %}
{%- set archive = "/var/cache/metalk8s/salt-minion.tar" %}
include:
  - metalk8s.repo
{{ install_package("salt-minion") }}
    - unless: {{ is_other_version | json }}
    - require_in: [{file: Fetch salt-minion.tar}, {file: Pin the master's public key}]

{#- Another version of Salt starts as it is, and is replaced after the job has returned. The second
    sleep stands for the time that dnf takes for the real packages. #}
Upgrade Salt in the background:
  cmd.run:
    - name: >-
        systemd-run --collect --unit=metalk8s-salt-minion-upgrade sh -ec '
        sleep 5;
        systemctl stop salt-minion;
        tar --extract --file={{ archive }} --directory=/ --no-same-owner --preserve-permissions --keep-directory-symlink;
        sleep 20;
        dnf versionlock delete salt-minion;
        dnf install --assumeyes {{ package }};
        systemctl start salt-minion;
        dnf versionlock add salt-minion'
    - onlyif: {{ is_other_version | json }}
    - order: last
    - require: [{file: Fetch salt-minion.tar}, {service: Run the minion}]

extend:
  Unpack salt-minion.tar:
    cmd.run:
      - onlyif: rpm --query {{ package }}
