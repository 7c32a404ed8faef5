include:
  - metalk8s.roles.minion

Configure salt minion:
  file.managed:
    - name: /etc/salt/minion.d/99-metalk8s.conf
    - makedirs: True
    - contents: |
        grains_cache: true
        saltenv: {{ saltenv }}

Restart salt-minion:
  cmd.run:
    - name: systemd-run --collect --unit=metalk8s-salt-minion-restart sh -c 'sleep 5; systemctl restart salt-minion'
    - unless: systemctl is-active metalk8s-salt-minion-upgrade
    - onchanges: [{file: Configure salt minion}]
    - require: [{cmd: Upgrade Salt in the background}]
