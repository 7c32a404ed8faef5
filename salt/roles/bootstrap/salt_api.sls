{#- The certificate of the master's salt-api, which the CA's node signs for itself. -#}
{%- from "metalk8s/roles/map.jinja" import cluster, node, pki with context %}
include:
  - metalk8s.roles.ca

Generate the key of salt-api:
  x509.private_key_managed:
    - name: /etc/salt/pki/api/salt-api.key
    - algo: ec
    - keysize: 256
    - mode: '0600'
    - makedirs: True

Sign the certificate of salt-api:
  x509.certificate_managed:
    - name: /etc/salt/pki/api/salt-api.crt
    - private_key: /etc/salt/pki/api/salt-api.key
    - signing_private_key: {{ pki }}/ca.key
    - signing_cert: {{ pki }}/ca.crt
    - subject: CN=salt-api
    - basicConstraints: "critical, CA:FALSE"
    - extendedKeyUsage: serverAuth
    - subjectAltName: "IP:{{ node.address }}"
    - days_valid: 365
    - days_remaining: {{ cluster.get("certificate_renew_days", 30) }}
    - require:
      - x509: Generate the key of salt-api
      - x509: Self-sign the CA kubernetes

{#- salt-api reads its certificate only at startup. Stop its container, which the kubelet then restarts. A salt-api that
    runs outside the cluster's container runtime is left alone. #}
Restart salt-api:
  cmd.run:
    - name: >-
        for id in $(ctr --namespace k8s.io containers list --quiet 'labels."io.kubernetes.container.name"==salt-api');
        do ctr --namespace k8s.io tasks kill "$id"; done; true
    - onchanges:
      - x509: Sign the certificate of salt-api
