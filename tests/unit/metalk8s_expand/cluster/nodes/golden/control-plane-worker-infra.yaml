apiVersion: v1
kind: Node
metadata:
  name: n-1
  annotations:
    metalk8s.scality.com/ssh-key-path: /etc/metalk8s/pki/salt-bootstrap
    metalk8s.scality.com/ssh-host: 192.0.2.1
  labels:
    metalk8s.scality.com/version: 2.0.0-dev
    node-role.kubernetes.io/master: ''
    node-role.kubernetes.io/etcd: ''
    node-role.kubernetes.io/infra: ''
