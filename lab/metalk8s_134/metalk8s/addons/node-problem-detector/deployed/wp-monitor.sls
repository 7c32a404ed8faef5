{%- import_text "metalk8s/addons/node-problem-detector/files/monitor.py" as script %}
# Unlike the original, this script finds its peers without CoreDNS.
Apply v1/ConfigMap 'metalk8s-monitoring/npd-wp-scripts':
  metalk8s_kubernetes.object_present:
    - manifest:
        apiVersion: v1
        kind: ConfigMap
        metadata: {name: npd-wp-scripts, namespace: metalk8s-monitoring}
        data: {monitor.py: {{ script | json }}}
