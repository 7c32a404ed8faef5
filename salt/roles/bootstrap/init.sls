{#- The bootstrap node: all node roles, plus the CAs, the artifact store, the admin kubeconfig and the add-ons. -#}
{%- from "metalk8s/roles/map.jinja" import artifact, cluster, kubeconfig, node, pki with context %}
include:
  - metalk8s.roles.ca
  - metalk8s.roles.bootstrap.artifacts
  - metalk8s.roles.bootstrap.salt_api
  - metalk8s.roles.node
  - metalk8s.roles.etcd
  - metalk8s.roles.master
  - metalk8s.roles.addons

{{ artifact("client.tar") }}

Check that no API server secret is lost:
  metalk8s_expand_host.secrets_kept:
    - name: the API servers
    - made_of:
        {{ pki }}/sa.key: /etc/kubernetes/manifests/kube-apiserver.yaml
        /etc/kubernetes/encryption.conf: {{ pki }}/encryption.conf

Generate the key of service account tokens:
  x509.private_key_managed:
    - name: {{ pki }}/sa.key
    - algo: rsa
    - keysize: 2048
    - mode: '0600'
    - makedirs: True
    - creates: {{ pki }}/sa.key
    - require:
      - metalk8s_expand_host: Check that no API server secret is lost

{#- Generate the key on the host rather than in this template, because Salt caches rendered files. #}
Generate the encryption configuration:
  cmd.run:
    - name: |
        set -e
        umask 077
        key=$(head --bytes=32 /dev/urandom | base64)
        test "$(printf %s "$key" | wc -c)" = 44
        cat > /etc/kubernetes/.encryption.conf << END
        apiVersion: apiserver.config.k8s.io/v1
        kind: EncryptionConfiguration
        resources:
          - resources: [secrets]
            providers:
              - secretbox:
                  keys:
                    - name: key1
                      secret: $key
              - identity: {}
        END
        mv /etc/kubernetes/.encryption.conf /etc/kubernetes/encryption.conf
    - creates: /etc/kubernetes/encryption.conf
    - require:
      - x509: Generate the key of service account tokens

Protect the encryption configuration:
  file.managed:
    - name: /etc/kubernetes/encryption.conf
    - mode: '0600'
    - replace: False
    - show_changes: False
    - require:
      - cmd: Generate the encryption configuration

{#- The Salt master passes this file to the other control-plane nodes in their pillar. Its container can only read the PKI
    directory. #}
Copy the encryption configuration for the Salt master:
  file.managed:
    - name: {{ pki }}/encryption.conf
    - source: /etc/kubernetes/encryption.conf
    - mode: '0600'
    - show_changes: False
    - require:
      - file: Protect the encryption configuration

{{ kubeconfig("/etc/kubernetes/admin.conf", "kubernetes-admin", "admin") }}

{#- Kubeconfigs for the Salt master and, with limited rights, for this project. The master's container can read /etc/salt. #}
{{ kubeconfig("/etc/salt/master-kubeconfig.conf", "salt-master", "admin") }}

{{ kubeconfig("/etc/salt/metalk8s-expand.kubeconfig", "metalk8s-expand", "metalk8s-expand") }}
