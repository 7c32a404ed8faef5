{#- The lab applies this on the bootstrap node. MetalK8s deploys its chart from the master. -#}
{%- import_text "metalk8s/addons/node-problem-detector/files/monitor.py" as script %}
Write the add-on node-problem-detector:
  file.managed:
    - name: /etc/kubernetes/addons/node-problem-detector.yaml
    - source: salt://metalk8s/addons/node-problem-detector/files/daemon-set.yaml.j2
    - template: jinja
    - context:
        image: {{ pillar.metalk8s.cluster.images.busybox }}
        script: {{ script | json }}

Apply the add-on node-problem-detector:
  cmd.run:
    - name: /usr/local/bin/kubectl --kubeconfig /etc/kubernetes/admin.conf apply --filename /etc/kubernetes/addons/node-problem-detector.yaml
    - require:
      - file: Write the add-on node-problem-detector
