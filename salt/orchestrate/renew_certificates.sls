{#- Renew every certificate that has less than ``certificate_renew_days`` left. This applies to all deployed nodes, or to
    one with pillar='{"orchestrate": {"node_name": "NODE"}}'. If no certificate is due, nothing is changed.

    Control-plane nodes are renewed one at a time, starting with the CA's node, and each must be healthy before the next
    begins. The other nodes are renewed in batches. -#}
{%- set options = pillar.get("orchestrate", {}) %}
{%- set epoch = options.get("epoch") %}
{%- set job_pillar = {"orchestrate": {"epoch": epoch}} if epoch is not none else {} %}
{%- set facts = salt["metalk8s_expand_cluster.renewal"](options.get("node_name")) %}
{#- Each node requests its certificates through the master, and each request needs a second master worker to complete. If
    the requests occupy all workers, they all hang for a minute. #}
{%- set batch_size = [1, [20, opts.get("worker_threads", 5) - 1] | min] | max %}

Refresh the signing policies:
  salt.function:
    - name: saltutil.refresh_pillar
    - tgt: {{ facts.ca_server }}
    - kwarg:
        wait: True
        timeout: 60

{% for name in facts.control_plane %}
Sync modules to {{ name }}:
  salt.function:
    - name: saltutil.sync_all
    - tgt: {{ name }}
    - kwarg:
        saltenv: {{ saltenv }}
        refresh: True

Renew the certificates of {{ name }}:
  salt.state:
    - tgt: {{ name }}
    - timeout: 60
    - sls: metalk8s.roles.certificates
    - saltenv: {{ saltenv }}
    - pillar: {{ job_pillar | json }}
    - require:
      - salt: Refresh the signing policies
      - salt: Sync modules to {{ name }}
{%- if not loop.first %}
      - metalk8s_expand_node: Check the health of {{ loop.previtem }}
{%- endif %}

Check the health of {{ name }}:
  metalk8s_expand_node.well:
    - name: {{ name }}
    - require:
      - salt: Renew the certificates of {{ name }}
{% endfor %}

{%- for names in facts.others | batch(batch_size) %}
Sync modules to {{ names | join(", ") }}:
  salt.function:
    - name: saltutil.sync_all
    - tgt: {{ names | json }}
    - tgt_type: list
    - kwarg:
        saltenv: {{ saltenv }}
        refresh: True

{# A node that is down does not prevent the renewal of other nodes. #}
Renew the certificates of {{ names | join(", ") }}:
  salt.state:
    - tgt: {{ names | json }}
    - timeout: 60
    - tgt_type: list
    - sls: metalk8s.roles.certificates
    - saltenv: {{ saltenv }}
    - pillar: {{ job_pillar | json }}
    - require:
      - salt: Refresh the signing policies
{% endfor %}

{%- if facts.absent %}
{#- This runs last, so that the failure is reported without blocking any renewal. #}

Report the unresponsive minions of {{ facts.absent | join(", ") }}:
  test.fail_without_changes:
    - comment: >-
        The minions of {{ facts.absent | join(", ") }} do not respond, so their certificates were not renewed. Start the
        minions, then run the same command again.
    - order: last
{%- endif %}
