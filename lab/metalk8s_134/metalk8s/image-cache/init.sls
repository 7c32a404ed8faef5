{#- The timer starts containerd, even if it is disabled. As on a new node of MetalK8s, it finds nothing to import. -#}
{%- from "metalk8s/macro.sls" import install_package with context %}
{{ install_package("containerd-image-preload") }}

Create the image cache:
  file.directory:
    - name: /var/lib/image-cache

Configure containerd image preload:
  file.managed:
    - name: /etc/sysconfig/containerd-image-preload
    - contents: IMAGE_CACHE_DIR=/var/lib/image-cache
    - makedirs: True

{#- A link instead of `systemctl enable`, whose reload takes seconds while the images are imported. #}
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
