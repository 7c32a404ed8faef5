{#- The lab serves its packages without a Pod. So this Service has no selector, and a test decides whether it is ready. -#}
{%- set header = {"apiVersion": "v1", "metadata": {"name": "repositories", "namespace": "kube-system"}} %}
{%- set ports = [{"name": "http", "port": 8080}] %}
{%- set addresses = [{"ip": pillar.metalk8s.cluster.bootstrap.address}] %}
{%- set objects = [
  dict(header, kind="Service", spec={"clusterIP": "None", "ports": ports}),
  dict(header, kind="Endpoints", subsets=[{"addresses": addresses, "ports": ports}]),
] %}
Create the Service of the repositories:
  cmd.run:
    - name: /usr/local/bin/kubectl --kubeconfig=/etc/kubernetes/admin.conf apply --filename=-
    - stdin: {{ {"apiVersion": "v1", "kind": "List", "items": objects} | json | json }}
