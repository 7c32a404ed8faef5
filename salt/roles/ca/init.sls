{#- The three certificate authorities. Their keys are generated once, on this node, and never leave it. A renewed CA has to
    reach every node, so an existing CA is only renewed with pillar='{"metalk8s": {"renew_authorities": true}}'. -#}
{%- set pki = "/etc/kubernetes/pki" %}
{%- set renews = pillar.metalk8s.get("renew_authorities", False) %}

Check that no CA key is lost:
  metalk8s_expand_host.secrets_kept:
    - name: the CAs
    - made_of:
        {{ pki }}/ca.key: {{ pki }}/ca.crt
        {{ pki }}/etcd/ca.key: {{ pki }}/etcd/ca.crt
        {{ pki }}/front-proxy-ca.key: {{ pki }}/front-proxy-ca.crt
{%- for path, name in (("ca", "kubernetes"), ("etcd/ca", "etcd-ca"), ("front-proxy-ca", "front-proxy-ca")) %}
Generate the key of {{ name }}:
  x509.private_key_managed:
    - name: {{ pki }}/{{ path }}.key
    - algo: ec
    - keysize: 256
    - mode: '0600'
    - makedirs: True
    - creates: {{ pki }}/{{ path }}.key
    - require:
      - metalk8s_expand_host: Check that no CA key is lost

Self-sign the CA {{ name }}:
  x509.certificate_managed:
    - name: {{ pki }}/{{ path }}.crt
    - signing_private_key: {{ pki }}/{{ path }}.key
    - subject: CN={{ name }}
    - basicConstraints: "critical, CA:TRUE"
    - keyUsage: "critical, digitalSignature, keyEncipherment, keyCertSign, cRLSign"
    - subjectKeyIdentifier: hash
    - days_valid: 3650
    - days_remaining: 90
    {%- if not renews %}
    - creates: {{ pki }}/{{ path }}.crt
    {%- endif %}
    - require:
      - x509: Generate the key of {{ name }}
{% endfor %}
