{#- The control-plane components. The API server uses the local etcd member; the controller manager and the scheduler use
    the local API proxy. -#}
{%- from "metalk8s/roles/map.jinja" import copy_of, kubeconfig, static_pod, cluster, is_joining_control_plane, node, pki with context %}
include:
  - metalk8s.roles.etcd
{%- set prepared = [
  {"metalk8s_expand_certificates": "Issue the certificates"},
  {"metalk8s_expand_artifacts": "Import the images"},
  {"file": "Write /etc/kubernetes/controller-manager.conf"},
  {"file": "Write /etc/kubernetes/scheduler.conf"},
] %}
{%- if node.name == pillar.metalk8s.ca_server %}
{%- do prepared.extend([{"x509": "Generate the key of service account tokens"}, {"file": "Protect the encryption configuration"}]) %}
{%- else %}
{%- do prepared.extend([{"file": "Share the key of service account tokens"}, {"file": "Share the encryption configuration"}]) %}
{%- endif %}

{{ kubeconfig("/etc/kubernetes/controller-manager.conf", "system:kube-controller-manager", "controller-manager") }}

{{ kubeconfig("/etc/kubernetes/scheduler.conf", "system:kube-scheduler", "scheduler") }}
{% if node.name != pillar.metalk8s.ca_server %}
{{ copy_of("Share the key of service account tokens", pki ~ "/sa.key", "secrets", "sa_key") }}

{{ copy_of("Share the encryption configuration", "/etc/kubernetes/encryption.conf", "secrets", "encryption",
           source=pki ~ "/encryption.conf") }}
{% endif %}
{#- The API server requires a voting etcd member. If other nodes already serve the API, the controller manager and the
    scheduler start while the learner is still catching up. #}
{%- set promoted = [{"metalk8s_expand_etcd": "Promote the etcd member"}] %}
{% for name in ("kube-apiserver", "kube-controller-manager", "kube-scheduler") %}
{%- set starts_early = is_joining_control_plane and name != "kube-apiserver" %}
{{ static_pod(name, "salt://metalk8s/roles/master/files/" ~ name ~ ".yaml.j2",
              {"image": cluster.images[name], "address": node.address, "networks": cluster.networks},
              prepared=prepared, join_requires=[{"metalk8s_expand_host": "Run etcd"}] if starts_early else promoted,
              precedes=promoted if starts_early else []) }}
{% endfor %}
