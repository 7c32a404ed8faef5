{%- set service = {
  "apiVersion": "v1",
  "kind": "Service",
  "metadata": {"name": "salt-master", "namespace": "kube-system"},
  "spec": {
    "clusterIP": "None",
    "selector": {"app.kubernetes.io/name": "salt-master"},
    "ports": [{"name": "publisher", "port": 4505}, {"name": "requestserver", "port": 4506}, {"name": "api", "port": 4507}],
  },
} %}
Create the Service of the Salt master:
  cmd.run:
    - name: /usr/local/bin/kubectl --kubeconfig=/etc/kubernetes/admin.conf apply --filename=-
    - stdin: {{ service | json | json }}
