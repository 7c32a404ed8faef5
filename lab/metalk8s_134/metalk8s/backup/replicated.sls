{#- MetalK8s copies its daily backup to every master with a Job. Here the highstate writes a stand-in. -#}
Keep a copy of the backup:
  file.managed:
    - name: /var/lib/metalk8s/backups/20260101_000000.tar.gz
    - contents: stand-in for the CA keys, an etcd snapshot and /etc/metalk8s
    - makedirs: True
