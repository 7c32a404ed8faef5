"""The ports on which the components of Kubernetes listen."""

API_PORT = 6443
KUBELET_PORT = 10250
KUBE_PROXY_PORT = 10256
