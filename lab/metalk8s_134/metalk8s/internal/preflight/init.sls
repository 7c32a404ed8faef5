{#- As in MetalK8s, this needs containerd but does not include the SLS that installs it. -#}
Enable containerd service:
  service.running:
    - name: containerd
    - enable: True

Forward packets:
  file.managed:
    - name: /etc/sysctl.d/60-metalk8s.conf
    - contents: [net.ipv4.ip_forward = 1]

Apply the kernel's settings:
  metalk8s_expand_host.command:
    - name: sysctl --quiet --load /etc/sysctl.d/60-metalk8s.conf
    - done: grep -qx 1 /proc/sys/net/ipv4/ip_forward
    - require:
      - file: Forward packets
