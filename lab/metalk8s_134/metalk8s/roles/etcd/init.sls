{#- The Pod of an etcd member, configured only through flags. The caller must register the member. -#}
{%- from "metalk8s/roles/map.jinja" import static_pod, cluster, node, pki with context %}
{%- set url = "https://" ~ node.address ~ ":2380" %}
{%- set members = {node.name: url} %}
{%- set known = pillar.metalk8s.get("etcd", {}).get("members", []) | selectattr("name") | list %}
{%- if not known and not pillar.metalk8s.get("new_etcd_cluster", False) %}{{ raise("etcd has no started member") }}{% endif %}
{%- for member in known %}{% do members.update({member.name: member.peer_urls[0]}) %}{% endfor %}
include:
  - metalk8s.roles.node
{%- if node.name == pillar.metalk8s.ca_server %}
  - metalk8s.roles.ca
{%- endif %}

Create etcd database directory:
  file.directory:
    - name: /var/lib/etcd
    - mode: '0750'

{#- The flags list the current members, so a member restarts if they have changed since its last deployment.
    Only the lab's repeated installation of the bootstrap node keeps the existing Pod. #}
{%- if not (pillar.metalk8s.get("new_etcd_cluster") and salt["file.file_exists"]("/etc/kubernetes/manifests/etcd.yaml")) %}
{{ static_pod("etcd", "salt://metalk8s/roles/etcd/files/manifest.yaml.j2",
              {"image": cluster.images.etcd, "name": node.name, "address": node.address, "pki": pki ~ "/etcd",
               "state": "existing" if known else "new", "initial": members.items() | map("join", "=") | sort | join(",")},
              prepared=[{"file": "Create etcd database directory"},
                        {"metalk8s_expand_certificates": "Issue the certificates"},
                        {"metalk8s_expand_artifacts": "Import the images"}]) }}
{%- endif %}
