{#- In MetalK8s, Calico's Pod writes the CNI configuration and the kubelet pulls any missing image. Here states do both. -#}
{%- from "metalk8s/roles/map.jinja" import cluster, node with context %}
{%- set images = ["pause", "nginx", "kube-proxy", "flannel", "busybox"] %}
{%- set by_role = {"infra": ["coredns"], "etcd": ["etcd"], "master": ["kube-apiserver", "kube-controller-manager", "kube-scheduler"]} %}
{%- for role in node.roles %}{% do images.extend(by_role.get(role, [])) %}{% endfor %}
Configure the Pod network:
  file.managed:
    - name: /etc/cni/net.d/10-flannel.conflist
    - source: salt://metalk8s/roles/node/files/flannel.conflist
    - makedirs: True

Import the images:
  metalk8s_expand_artifacts.imported:
    - name: images
    - images:
{%- for name in images %}
      - reference: {{ cluster.images[name] }}
        url: {{ cluster.artifacts.url }}/images/{{ name }}.tar
        sha256: {{ cluster.artifacts.sha256["images/" ~ name ~ ".tar"] }}
{%- endfor %}
    - parallel: True
    - require:
      - metalk8s_expand_host: Ensure containerd is ready
    - require_in:
      - service: Run the kubelet
