{#- The kubelet listens only on the control-plane address, and reaches the API through a static Pod that it runs itself. -#}
{%- from "metalk8s/roles/map.jinja" import is_joining_control_plane, kubeconfig, cluster, node, pki with context %}
{%- set settings = dict(cluster.get("kubelet", {}), address=node.address) %}
{{ kubeconfig("/etc/kubernetes/kubelet.conf", "system:node:" ~ node.name, "kubelet-client") }}

Configure the kubelet:
  file.managed:
    - name: /etc/kubernetes/kubelet.yaml
    - source: salt://metalk8s/roles/node/files/kubelet.yaml.j2
    - template: jinja
    - context:
        cluster: {{ dict(cluster, kubelet=settings) | json }}
        node: {{ node | json }}
        pki: {{ pki }}

Install the kubelet's unit:
  file.managed:
    - name: /etc/systemd/system/kubelet.service
    - source: salt://metalk8s/roles/node/files/kubelet.service.j2
    - template: jinja
    - context:
        name: {{ node.name }}
        address: {{ node.address }}

Run the kubelet:
  service.running:
    - name: kubelet
    - enable: True
    - require:
      - service: Run the container runtime
      - metalk8s: Run apiserver-proxy
    - watch:
      - file: Configure the kubelet
      - file: Install the kubelet's unit
      - file: Write /etc/kubernetes/kubelet.conf
{%- if is_joining_control_plane %}

Wait for the Node to be Ready:
  metalk8s_expand_host.ready:
    - name: {{ node.name }}
    - done: test -e /etc/kubernetes/manifests/etcd.yaml
    - require:
      - service: Run the kubelet
{%- endif %}
