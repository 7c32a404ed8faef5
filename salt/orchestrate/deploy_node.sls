{#- Deploy one registered Node. The name of this SLS and its pillar are the interface that both the runner and MetalK8s's
    expansion guide use: pillar='{"orchestrate": {"node_name": "NODE"}}'.

    The runner adds two keys: ``epoch``, with which hosts reject the jobs of a run that has lost the lock, and ``prepared``,
    if it has already applied prepare_node. It skips the last state, and uncordons the node itself after the Pod test. -#}
{%- set node = pillar.orchestrate.node_name %}
{%- set epoch = pillar.orchestrate.get("epoch") %}
{%- set job_pillar = {"orchestrate": {"phase": "join"}} %}
{%- if epoch is not none %}{% do job_pillar.orchestrate.update({"epoch": epoch}) %}{% endif %}
{%- set facts = salt["metalk8s_expand_cluster.node"](node) %}
{% if not pillar.orchestrate.get("prepared") %}
include:
  - metalk8s.orchestrate.prepare_node
{% endif %}
Refresh the signing policies for {{ node }}:
  salt.function:
    - name: saltutil.refresh_pillar
    - tgt: {{ facts.ca_server }}
    - kwarg:
        wait: True
        timeout: 60

Join {{ node }} to the cluster:
  salt.state:
    - tgt: {{ node }}
    - timeout: 60
    - sls: {{ (["metalk8s.roles.node"] + facts.roles) | json }}
    - saltenv: {{ saltenv }}
    - pillar: {{ job_pillar | json }}
    - require:
      - salt: Refresh the signing policies for {{ node }}
{%- if not pillar.orchestrate.get("prepared") %}
      - salt: Prepare {{ node }}
{%- endif %}
{%- if "metalk8s.roles.master" in facts.roles %}
{#- This is best effort and time-limited: in a large cluster some minion is always down, and a proxy that lacks one API
    server still uses the others. No other state requires it. #}

Let every API proxy know {{ node }}:
  metalk8s_expand_node.known_to_proxies:
    - name: {{ node }}
    - parallel: True
    - require:
      - salt: Join {{ node }} to the cluster
{%- endif %}

Verify {{ node }}:
  metalk8s_expand_node.verified:
    - name: {{ node }}
    - heartbeat: {{ facts.heartbeat | json }}
    - require:
      - salt: Join {{ node }} to the cluster

Uncordon {{ node }}:
  metalk8s_expand_node.uncordoned:
    - name: {{ node }}
    - require:
      - metalk8s_expand_node: Verify {{ node }}
