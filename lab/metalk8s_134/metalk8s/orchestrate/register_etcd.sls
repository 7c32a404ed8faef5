{%- set node = pillar.orchestrate.node_name %}
{%- set address = salt.saltutil.runner("mine.get", tgt=node, fun="control_plane_ip")[node] %}
Register host as part of etcd cluster:
  metalk8s_etcd.member_present:
    - name: {{ node }}
    - peer_urls: ["https://{{ address }}:2380"]

Check etcd cluster health:
  module.run:
    - metalk8s_etcd.check_etcd_health: [{minion_id: {{ node }}}]
    - retry: {attempts: 31, interval: 10}
    - require: [{metalk8s_etcd: Register host as part of etcd cluster}]
