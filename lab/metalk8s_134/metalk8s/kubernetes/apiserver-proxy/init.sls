{#- The proxy through which this host reaches the Kubernetes API. It lists the masters that are registered when this SLS
    is applied. -#}
{%- set configuration = "/var/lib/metalk8s/apiserver-proxy.conf" %}
{%- set prepared = "/etc/kubernetes/static-pods/apiserver-proxy.yaml" %}
Configure apiserver-proxy:
  file.managed:
    - name: {{ configuration }}
    - source: salt://metalk8s/kubernetes/apiserver-proxy/files/apiserver-proxy.conf.j2
    - template: jinja
    - mode: '0444'
    - makedirs: True

Write the Pod apiserver-proxy:
  file.managed:
    - name: {{ prepared }}
    - source: salt://metalk8s/kubernetes/apiserver-proxy/files/apiserver-proxy.yaml.j2
    - template: jinja
    - mode: '0600'
    - makedirs: True
    - context:
        image: {{ pillar.metalk8s.cluster.images.nginx }}
        configuration: {{ configuration }}

Run apiserver-proxy:
  metalk8s.static_pod:
    - name: /etc/kubernetes/manifests/apiserver-proxy.yaml
    - source: {{ prepared }}
    - configuration: {{ configuration }}
    - require:
      - file: Configure apiserver-proxy
      - file: Write the Pod apiserver-proxy
{%- if not pillar.metalk8s.get("skip_apiserver_proxy_healthcheck") %}

{#- This runs last, because the node role starts the kubelet that runs the Pod only after this SLS. #}
Let the kubelet replace apiserver-proxy:
  cmd.run:
    - name: sleep 10
    - order: last
    - onchanges:
      - metalk8s: Run apiserver-proxy

Wait for apiserver-proxy:
  http.wait_for_successful_query:
    - name: http://127.0.0.1:7080/healthz
    - status: 200
    - order: last
    - require:
      - cmd: Let the kubelet replace apiserver-proxy
{%- endif %}
