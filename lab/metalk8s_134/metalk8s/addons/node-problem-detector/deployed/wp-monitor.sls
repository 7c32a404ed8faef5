{%- import_text "metalk8s/addons/node-problem-detector/files/monitor.py" as script %}
Write the add-on node-problem-detector:
  file.managed:
    - name: /etc/kubernetes/addons/node-problem-detector.yaml
    - source: salt://metalk8s/addons/node-problem-detector/files/daemon-set.yaml.j2
    - template: jinja
    - context:
        image: {{ pillar.metalk8s.cluster.images.busybox }}
        script: {{ script | json }}
