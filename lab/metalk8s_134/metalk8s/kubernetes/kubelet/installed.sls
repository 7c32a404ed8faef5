{#- This neither starts nor enables the kubelet. -#}
include:
  - metalk8s.container-engine

Install kubelet:
  metalk8s_package_manager.installed:
    - name: kubelet
    - directories: [/etc/kubernetes/manifests, /var/lib/kubelet]
