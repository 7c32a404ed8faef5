{#- This project's node role, with MetalK8s's API proxy: a static Pod, which the kubelet itself needs. -#}
{%- from "metalk8s/roles/map.jinja" import cluster, fence with context %}
include:
  - metalk8s.kubernetes.kubelet.installed
  - metalk8s.roles.node.runtime
  - metalk8s.image-cache
  - metalk8s.roles.node.certificates
  - metalk8s.kubernetes.apiserver-proxy
  - metalk8s.roles.node.kubelet

{{ fence("change this host") }}

Import the image of apiserver-proxy:
  metalk8s_expand_artifacts.imported:
    - name: nginx
    - images:
      - reference: {{ cluster.images.nginx }}
        url: {{ cluster.artifacts.url }}/images/nginx.tar
        sha256: {{ cluster.artifacts.sha256["images/nginx.tar"] }}
    - require:
      - metalk8s_expand_host: Restart a container runtime that has come up without its Pod interface
    - require_in:
      - service: Run the kubelet
