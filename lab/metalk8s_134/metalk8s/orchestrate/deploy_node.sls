{#- The interface of MetalK8s 134.0.7: pillar orchestrate.{node_name, skip_draining, drain_timeout}. -#}
{%- set node = pillar.orchestrate.node_name %}
{%- set about = pillar.metalk8s.nodes[node] %}
{%- set roles = about.roles | reject("in", about.get("skip_roles", [])) | list %}
{%- set env = "metalk8s-" ~ about.version %}
{%- set masters = salt["metalk8s.minions_by_role"]("master") | join(",") %}
{%- set in_progress, applied = "metalk8s.scality.com/version-in-progress", "metalk8s.scality.com/version-applied" %}
{%- macro check_pillar(phase, requisites) %}
Check pillar before {{ phase }}:
  salt.function:
    - name: metalk8s.check_pillar_keys
    - tgt: {{ node }}
    - kwarg: {keys: [metalk8s.endpoints.salt-master, metalk8s.endpoints.repositories], raise_error: False}
    - retry: {attempts: 5}
    - require: {{ ([{"salt": "Refresh the node grains"}] + requisites) | json }}
{%- endmacro %}
Mark node {{ node }} as being deployed in {{ about.version }}:
  metalk8s_kubernetes.object_updated:
    - name: {{ node }}
    - apiVersion: v1
    - kind: Node
    - patch: {metadata: {annotations: {{ {in_progress: about.version} | json }}}}
    - order: 1
{% if node not in salt.saltutil.runner("manage.up") %}
Set grains ssh:
  salt.state:
    - ssh: True
    - roster: kubernetes
    - tgt: {{ node }}
    - saltenv: {{ env }}
    - sls: [metalk8s.node.grains]

Refresh grains:
  metalk8s.saltutil_cmd:
    - name: saltutil.sync_grains
    - ssh: True
    - roster: kubernetes
    - tgt: {{ node }}
    - require: [{salt: Set grains ssh}]

Check node:
  metalk8s.saltutil_cmd:
    - name: metalk8s_checks.node
    - ssh: True
    - roster: kubernetes
    - tgt: {{ node }}
    - kwarg:
        conflicting_services: [firewalld]
        service_cidr: {{ pillar.networks.service }}
        roles: {{ roles | json }}
    - failhard: True
    - require: [{metalk8s: Refresh grains}]

Deploy salt-minion on a new node:
  salt.state:
    - ssh: True
    - roster: kubernetes
    - tgt: {{ node }}
    - saltenv: {{ env }}
    - sls: [metalk8s.roles.minion]
    - require: [{metalk8s: Check node}]

Accept key:
  salt.runner:
    - name: metalk8s_saltutil.accept_minion
    - minion: {{ node }}
    - retry: {attempts: 5}
    - require: [{salt: Deploy salt-minion on a new node}]

Wait minion available ssh:
  salt.runner:
    - name: metalk8s_saltutil.wait_minions
    - tgt: {{ node }}
    - retry: {attempts: 3, interval: 30}
    - require: [{salt: Accept key}]
    - require_in:
      - salt: Set grains
      - salt: Refresh the mine
      - metalk8s_cordon: Cordon the node
{% endif %}
Sync module on the node:
  salt.function:
    - name: saltutil.sync_all
    - tgt: {{ node }}
    - kwarg: {saltenv: {{ env }}}

Refresh the node grains:
  salt.function:
    - name: saltutil.refresh_grains
    - tgt: {{ node }}
    - timeout: 120
    - require: [{salt: Sync module on the node}]

Set grains:
  salt.state:
    - tgt: {{ node }}
    - saltenv: {{ env }}
    - sls: [metalk8s.node.grains]
    - require: [{salt: Refresh the node grains}]

Refresh the mine:
  salt.function:
    - name: mine.update
    - tgt: '*'

Ensure node default labels exist:
  metalk8s_kubernetes.labels_exist:
    - name: {{ node }}
    - apiVersion: v1
    - kind: Node
    - labels:
        topology.kubernetes.io/region: default
        topology.kubernetes.io/zone: default

Cordon the node:
  metalk8s_cordon.node_cordoned:
    - name: {{ node }}
{% if not pillar.orchestrate.get("skip_draining", False) %}
Drain the node:
  metalk8s_drain.node_drained:
    - name: {{ node }}
    {%- for option in ("force", "delete_local_data", "ignore_daemonset", "ignore_pending") %}
    - {{ option }}: True
    {%- endfor %}
    - timeout: {{ (pillar.orchestrate.get("drain_timeout") | int or 3600) // 4 or 1 }}
    - retry: {attempts: 4, interval: 30, splay: 10}
    - require: [{metalk8s_cordon: Cordon the node}]
    - require_in: [{salt: Run the highstate}]
{% endif %}
{{ check_pillar("salt-minion configuration", []) }}

Reconfigure salt-minion:
  salt.state:
    - tgt: {{ node }}
    - saltenv: {{ env }}
    - sls: [metalk8s.salt.minion.configured]
    - timeout: 300
    - require:
      - salt: Set grains
      - salt: Refresh the mine
      - salt: Check pillar before salt-minion configuration

Wait minion available:
  test.configurable_test_state:
    - changes: False
    - result: __slot__:salt:test.sleep(10)
    - comment: The minion may restart now
    - onchanges: [{salt: Reconfigure salt-minion}]
  salt.runner:
    - name: metalk8s_saltutil.wait_minions
    - tgt: {{ node }}
    - expected_salt_version: 3006-134
    - retry: {attempts: 5, interval: 30}
    - require: [{test: Wait minion available}]
    - require_in: [{http: Wait for API server to be available before highstate}]
{% if "etcd" in roles %}
{{ check_pillar("etcd deployment", [{"salt": "Wait minion available"}]) }}

Install etcd node:
  salt.state:
    - tgt: {{ node }}
    - saltenv: {{ env }}
    - sls: [metalk8s.roles.etcd]
    - pillar: {metalk8s: {skip_etcd_healthcheck: True, skip_apiserver_proxy_healthcheck: True}}
    - require: [{salt: Check pillar before etcd deployment}]

Register the node into etcd cluster:
  salt.runner:
    - name: state.orchestrate
    - pillar: {{ pillar | json }}
    - mods: [metalk8s.orchestrate.register_etcd]
    - require: [{salt: Install etcd node}]
    - require_in: [{http: Wait for API server to be available before highstate}]
{% endif %}
Wait for API server to be available before highstate:
  http.wait_for_successful_query:
    - name: https://127.0.0.1:7443/healthz
    - match: ok
    - status: 200
    - verify_ssl: False
    - request_interval: 1

{{ check_pillar("highstate", [{"http": "Wait for API server to be available before highstate"}]) }}

Run the highstate:
  salt.state:
    - tgt: {{ node }}
    - highstate: True
    - saltenv: {{ env }}
    - timeout: 300
    - require:
      - salt: Set grains
      - salt: Refresh the mine
      - metalk8s_cordon: Cordon the node
      - salt: Check pillar before highstate

Wait for API server to be available:
  http.wait_for_successful_query:
    - name: https://127.0.0.1:7443/readyz?verbose
    - match: poststarthook/rbac/bootstrap-roles ok
    - status: 200
    - verify_ssl: False
    - timeout: 10
    - request_interval: 5
    - wait_for: 420
    - require: [{salt: Run the highstate}]

Uncordon the node:
  metalk8s_cordon.node_uncordoned:
    - name: {{ node }}
    - require:
      - salt: Run the highstate
      - http: Wait for API server to be available

Kill kube-controller-manager on all master nodes:
  salt.function:
    - name: ps.pkill
    - tgt: "{{ masters }}"
    - tgt_type: list
    - fail_minions: "{{ masters }}"
    - kwarg: {pattern: kube-controller-manager}
    - require: [{salt: Run the highstate}]
{%- set final_states = [{"salt": "Update NPD workload plane peers"}, {"salt": "Kill kube-controller-manager on all master nodes"}] %}
{% if "infra" in roles %}
{%- do final_states.append({"module": "Restart CoreDNS pods"}) %}
Restart CoreDNS pods:
  module.run:
    - metalk8s_kubernetes.rollout_restart:
      - name: coredns
      - namespace: kube-system
      - apiVersion: apps/v1
      - kind: Deployment
    - require: [{metalk8s_cordon: Uncordon the node}]
{% endif %}
{%- if "master" in roles %}
{%- do final_states.append({"salt": "Reconfigure Control Plane Ingress"}) %}
Reconfigure Control Plane Ingress:
  salt.runner:
    - name: state.orchestrate
    - mods: [metalk8s.addons.nginx-ingress-control-plane.deployed]
    - saltenv: {{ saltenv }}
    - require: [{metalk8s_cordon: Uncordon the node}]
{% endif %}
Update NPD workload plane peers:
  salt.runner:
    - name: state.orchestrate
    - mods: [metalk8s.addons.node-problem-detector.deployed.wp-monitor]
    - saltenv: {{ saltenv }}
    - require: [{metalk8s_cordon: Uncordon the node}]

Mark node {{ node }} as running {{ about.version }}:
  metalk8s_kubernetes.object_updated:
    - name: {{ node }}
    - apiVersion: v1
    - kind: Node
    - patch: {metadata: {annotations: {{ {in_progress: none, applied: about.version} | json }}}}
    - retry: {attempts: 5, interval: 30}
    - require: {{ final_states | json }}

Explain the stale marker on {{ node }}:
  test.configurable_test_state:
    - name: {{ node }}
    - result: True
    - changes: False
    - comment: Everything has succeeded except the update of the annotations
    - onfail: [{metalk8s_kubernetes: Mark node {{ node }} as running {{ about.version }}}]
    - require: {{ final_states | json }}
