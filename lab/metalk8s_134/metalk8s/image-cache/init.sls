{#- The timer and the boot unit both start containerd, even if it is disabled. They import nothing here. -#}
{%- from "metalk8s/macro.sls" import install_package with context %}
{{ install_package("containerd-image-preload") }}
{%- set files = {
  "/var/lib/image-cache/worker/pause.tar": "stand-in for an image",
  "/etc/sysconfig/containerd-image-preload": "IMAGE_CACHE_DIR=/var/lib/image-cache",
  "/etc/containerd/certs.d/metalk8s-registry-from-config.invalid/hosts.toml": "# stand-in for the registry's address",
} %}
{%- for path, text in files.items() %}

Write {{ path }}:
  file.managed:
    - name: {{ path }}
    - contents: {{ text | json }}
    - makedirs: True
{%- endfor %}

Install containerd image preload boot service:
  file.managed:
    - name: /etc/systemd/system/containerd-image-preload-boot.service
    - contents: |
        [Unit]
        Wants=containerd.service
        After=containerd.service
        [Service]
        Type=oneshot
        RemainAfterExit=yes
        ExecStart=/bin/true
        [Install]
        WantedBy=multi-user.target

{#- Links instead of `systemctl enable`, whose reload takes seconds while the images are imported. #}
Enable containerd image preload at boot:
  file.symlink:
    - name: /etc/systemd/system/multi-user.target.wants/containerd-image-preload-boot.service
    - target: /etc/systemd/system/containerd-image-preload-boot.service

Ensure containerd image preload timer running:
  file.symlink:
    - name: /etc/systemd/system/timers.target.wants/containerd-image-preload.timer
    - target: /usr/lib/systemd/system/containerd-image-preload.timer
    - makedirs: True
  cmd.run:
    - name: systemctl start --no-block containerd-image-preload.timer
    - onchanges:
      - file: Ensure containerd image preload timer running
    - require:
      - pkg: Install containerd-image-preload
      - service: Run the container runtime
