{#- A running containerd without any image, and crictl. This works without a Node. -#}
{%- from "metalk8s/roles/map.jinja" import artifact, cluster with context %}
{%- set serves_pods = "ctr plugins list | grep -E 'grpc[^ ]* +cri .*ok *$' >/dev/null" %}
{%- from "metalk8s/macro.sls" import install_package with context %}
include:
  - metalk8s.repo
{{ install_package("containerd.io") }}
    - require_in: [{metalk8s_expand_artifacts: Unpack node.tar}]
{{ artifact("node.tar") }}

Install crictl:
  cmd.run:
    - name: >-
        curl --fail --silent --show-error --noproxy "*" {{ cluster.artifacts.url }}/client.tar
        | tar --extract --to-stdout usr/local/bin/crictl > .crictl
        && chmod 0755 .crictl && mv .crictl crictl
    - cwd: /usr/local/bin
    - creates: /usr/local/bin/crictl
    - require:
      - metalk8s_expand_artifacts: Unpack node.tar
  file.managed:
    - name: /etc/crictl.yaml
    - contents: "runtime-endpoint: unix:///run/containerd/containerd.sock"

Configure the container runtime:
  file.managed:
    - name: /etc/containerd/config.toml
    - source: salt://metalk8s/roles/node/files/containerd.toml.j2
    - template: jinja
    - makedirs: True
    - context:
        pause: {{ cluster.images.pause }}
        systemd_cgroup: {{ cluster.cgroup_driver == "systemd" }}
        restrict_oom_score_adj: {{ cluster.restrict_oom_score_adj }}

Configure the registry:
  file.managed:
    - name: /etc/containerd/certs.d/metalk8s-registry-from-config.invalid/hosts.toml
    - contents: "# stand-in for the registry's address"
    - makedirs: True

Install the container runtime's unit:
  file.managed:
    - name: /etc/systemd/system/containerd.service
    - source: salt://metalk8s/roles/node/files/containerd.service

Run the container runtime:
  service.running:
    - name: containerd
    - enable: True
    - require:
      - metalk8s_expand_artifacts: Unpack node.tar
    - watch:
      - file: Configure the container runtime
      - file: Install the container runtime's unit

Ensure containerd is ready:
  metalk8s_expand_host.command:
    - name: systemctl restart containerd && {{ serves_pods }}
    - done: {{ serves_pods }}
    - require:
      - service: Run the container runtime
