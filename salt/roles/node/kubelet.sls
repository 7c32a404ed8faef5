{%- from "metalk8s/roles/map.jinja" import is_joining_control_plane, kubeconfig, cluster, node, pki with context %}
{%- set configuration = ["/etc/kubernetes/kubelet.yaml", "/etc/systemd/system/kubelet.service",
                         "/etc/kubernetes/kubelet.conf", pki ~ "/kubelet-client.crt", pki ~ "/kubelet-server.crt"] %}
{{ kubeconfig("/etc/kubernetes/kubelet.conf", "system:node:" ~ node.name, "kubelet-client") }}

Configure the kubelet:
  file.managed:
    - name: /etc/kubernetes/kubelet.yaml
    - source: salt://metalk8s/roles/node/files/kubelet.yaml.j2
    - template: jinja
    - context:
        cluster: {{ cluster | json }}
        node: {{ node | json }}
        pki: {{ pki }}

Install the kubelet's unit:
  file.managed:
    - name: /etc/systemd/system/kubelet.service
    - source: salt://metalk8s/roles/node/files/kubelet.service.j2
    - template: jinja
    - context:
        name: {{ node.name }}
        address: {{ node.address | json }}

Create the static Pod directory:
  file.directory:
    - name: /etc/kubernetes/manifests
    - mode: '0700'
    - makedirs: True

Remove any stale Pod network:
  metalk8s_expand_host.own_pod_network:
    - name: {{ node.name }}
    - network: {{ cluster.networks.pod | json }}
    - require_in:
      - service: Run the kubelet

Run the kubelet:
  service.running:
    - name: kubelet
    - enable: True
    - require:
      - service: Run the container runtime
      - service: Run the API proxy
      - file: Create the static Pod directory
      - file: Configure the kubelet
      - file: Install the kubelet's unit
      - file: Write /etc/kubernetes/kubelet.conf

{#- The kubelet reads its files only at startup. `watch` cannot be used, because an earlier job may have written them.
    systemd rounds the start time down to a second. #}
Restart the kubelet if its files changed:
  metalk8s_expand_host.command:
    - name: systemctl daemon-reload && systemctl restart kubelet
    - done: >-
        test -z "$(find {{ configuration | join(" ") }}
        -newermt "$(systemctl show kubelet --property ActiveEnterTimestamp --value) 1 second")"
    - require:
      - service: Run the kubelet
{%- if is_joining_control_plane %}

Wait for the Node to be Ready:
  metalk8s_expand_host.ready:
    - name: {{ node.name }}
    - done: test -n "$(ls /etc/kubernetes/manifests)"
    - require:
      - metalk8s_expand_host: Restart the kubelet if its files changed
{%- endif %}
