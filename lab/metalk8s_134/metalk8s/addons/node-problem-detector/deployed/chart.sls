{#- The lab applies this on the bootstrap node. MetalK8s deploys its chart from the master. -#}
include:
  - .wp-monitor

Apply the add-on node-problem-detector:
  cmd.run:
    - name: /usr/local/bin/kubectl --kubeconfig /etc/kubernetes/admin.conf apply --filename /etc/kubernetes/addons/node-problem-detector.yaml
    - require:
      - file: Write the add-on node-problem-detector
