{#- An etcd member: add it as a learner, start its Pod, then promote it. Both changes are rejected if they would endanger the quorum. -#}
{%- from "metalk8s/roles/map.jinja" import static_pod, cluster, epoch, is_joining_control_plane, node with context %}
{#- List the CA's node first: after a restore, it is the only etcd member. -#}
{%- set peers = pillar.metalk8s.etcd_members | rejectattr("name", "equalto", node.name) | list %}
{%- set ca_peer = peers | selectattr("name", "equalto", pillar.metalk8s.ca_server) | list %}
{%- set ordered_peers = ca_peer + (peers | rejectattr("name", "equalto", pillar.metalk8s.ca_server) | list) %}
{#- A learner is not ready while it receives the database, so a startup probe on /readyz would kill it during a long copy.
    A member from 0.2.0 or earlier keeps that probe, because a changed manifest would restart it. #}
{%- set manifest = "/etc/kubernetes/manifests/etcd.yaml" %}
{%- set has_old_probe = salt["file.file_exists"](manifest) and salt["file.read"](manifest).count("/readyz") == 2 %}
include:
  - metalk8s.roles.node

Keep etcd's data private:
  file.directory:
    - name: /var/lib/etcd
    - mode: '0700'

Add the etcd member as a learner:
  metalk8s_expand_etcd.member_added:
    - name: {{ node.name }}
    - address: {{ node.address | json }}
    - endpoints: {{ ordered_peers | map(attribute="address") | list | json }}
    - new_cluster: {{ pillar.metalk8s.get("new_etcd_cluster", False) }}
    - epoch: {{ epoch | json }}
    - require:
      - service: Run the kubelet
{%- if is_joining_control_plane %}
      - metalk8s_expand_host: Wait for the Node to be Ready
{%- endif %}
      - file: Keep etcd's data private
      - metalk8s_expand_certificates: Issue the certificates
      - metalk8s_expand_artifacts: Import the images

{{ static_pod("etcd", "salt://metalk8s/roles/etcd/files/etcd.yaml.j2",
              {"image": cluster.images.etcd, "startup_path": "/readyz" if has_old_probe else "/livez"},
              join_requires=[{"metalk8s_expand_etcd": "Add the etcd member as a learner"}]) }}

Promote the etcd member:
  metalk8s_expand_etcd.member_promoted:
    - name: {{ node.name }}
    - address: {{ node.address | json }}
    - endpoints: {{ ordered_peers | map(attribute="address") | list | json }}
    - epoch: {{ epoch | json }}
    - require:
      {#- static_pod() defines this state. #}
      - metalk8s_expand_host: Run etcd
