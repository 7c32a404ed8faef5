{#- The lab serves this project's roles/minion.sls as metalk8s.salt.minion.installed. -#}
include:
  - metalk8s.salt.minion.installed

Configure salt minion:
  file.managed:
    - name: /etc/salt/minion.d/99-metalk8s.conf
    - makedirs: True
    - contents: |
        grains_cache: false
        saltenv: {{ saltenv }}

Restart salt-minion:
  cmd.run:
    - name: systemd-run --on-active=3 --timer-property=AccuracySec=100ms systemctl restart salt-minion
    - onchanges: [{file: Configure salt minion}]
    - onlyif: systemctl is-active --quiet salt-minion
    - require_in: [{service: Run the minion}]
