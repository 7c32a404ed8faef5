{#- As in MetalK8s, this needs containerd but does not include the SLS that installs it. -#}
Enable containerd service:
  service.running:
    - name: containerd
    - enable: True

Load kernel modules at boot:
  file.managed:
    - name: /etc/modules-load.d/metalk8s.conf
    - contents: [overlay, br_netfilter]

Forward packets:
  file.managed:
    - name: /etc/sysctl.d/60-metalk8s.conf
    - contents: [net.ipv4.ip_forward = 1, net.bridge.bridge-nf-call-iptables = 1]

Apply the kernel's settings:
  metalk8s_expand_host.command:
    - name: modprobe --all overlay br_netfilter; sysctl --quiet --load /etc/sysctl.d/60-metalk8s.conf
    - done: grep -qx 1 /proc/sys/net/ipv4/ip_forward && grep -qx 1 /proc/sys/net/bridge/bridge-nf-call-iptables
    - require:
      - file: Load kernel modules at boot
      - file: Forward packets
