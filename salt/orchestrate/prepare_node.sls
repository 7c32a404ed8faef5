{#- Prepare one host, which needs no Node yet: minion, container runtime and images. This does not affect the cluster, and
    gives the host none of its secrets. The pillar is the same as for deploy_node. -#}
{%- set node = pillar.orchestrate.node_name %}
{%- set epoch = pillar.orchestrate.get("epoch") %}
{%- set job_pillar = {"orchestrate": {"phase": "prepare"}} %}
{%- if epoch is not none %}{% do job_pillar.orchestrate.update({"epoch": epoch}) %}{% endif %}
{%- set facts = salt["metalk8s_expand_cluster.node"](node) %}

Run the minion of {{ node }}:
  metalk8s_expand_minion.running:
    - name: {{ node }}
    - archive: {{ facts.minion.archive | json }}
    - configuration: {{ dict(facts.minion.configuration, saltenv=saltenv) | json }}
    - unit: metalk8s/roles/node/files/salt-minion.service
    - saltenv: {{ saltenv }}

{#- Salt considers a job lost if the minion does not confirm in time that it is still running, and a busy host responds
    slowly. All jobs therefore use a longer timeout than the master's default. #}
Prepare {{ node }}:
  salt.state:
    - tgt: {{ node }}
    - timeout: 60
    - sls: metalk8s.roles.prepared
    - saltenv: {{ saltenv }}
    - pillar: {{ job_pillar | json }}
    - require:
      - metalk8s_expand_minion: Run the minion of {{ node }}
