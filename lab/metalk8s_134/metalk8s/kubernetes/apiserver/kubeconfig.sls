{#- Only a test applies this. The first time creates the file, and each further time renews it. -#}
Create kubeconfig file for super-admin:
  metalk8s_kubeconfig.managed:
    - name: /etc/kubernetes/super-admin.conf
