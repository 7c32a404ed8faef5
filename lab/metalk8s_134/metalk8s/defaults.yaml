# What MetalK8s installs, requires and sets on a host.
kubeadm_preflight:
  mandatory:
    packages: [iproute, iptables-nft, socat, tar, util-linux]
    ports: [2379, 2380, 10250, 10251, 10252]
    sysctl_values:
      fs.inotify.max_user_instances: 8192
      net.ipv4.ip_forward: 1

# The packages and services that MetalK8s rejects on a host. Its own packages are not among them.
conflicting_services: [firewalld]
repo:
  port: 8080
  conflicting_packages:
    containerd: null
    docker: null
    docker-ce: null
    runc: null

# Only the expected process may listen on these addresses. Those of "node" apply to every role.
networks:
  listening_process_per_role:
    bootstrap:
      control_plane_ip:4505: {expected: /opt/saltstack/, description: Salt jobs}
      control_plane_ip:4506: {expected: /opt/saltstack/, description: Salt returns}
      control_plane_ip:4507: {expected: /opt/saltstack/, description: Salt over HTTPS}
      control_plane_ip:8080: {expected: nginx, description: packages and images}
    master:
      control_plane_ip:6443: {expected: kube-apiserver, description: API server}
      127.0.0.1:7080: {expected: nginx, description: health of the API proxy}
      127.0.0.1:7443: {expected: nginx, description: API proxy}
      ingress_control_plane_ip:8443: {expected: kube-proxy, description: control-plane ingress}
      control_plane_ip:10257: {expected: kube-controller-manager, description: controller manager}
      control_plane_ip:10259: {expected: kube-scheduler, description: scheduler}
    etcd:
      127.0.0.1:2379: {expected: etcd, description: clients of etcd}
      control_plane_ip:2379: {expected: etcd, description: clients of etcd}
      control_plane_ip:2380: {expected: etcd, description: peers of etcd}
      127.0.0.1:2381: {expected: etcd, description: metrics of etcd}
      control_plane_ip:2381: {expected: etcd, description: metrics of etcd}
    node:
      127.0.0.1:9099: {expected: calico-node, description: health of Calico}
      control_plane_ip:9100: {expected: node_exporter, description: metrics of the host}
      127.0.0.1:10248: {expected: kubelet, description: health of the kubelet}
      control_plane_ip:10249: {expected: kube-proxy, description: metrics of kube-proxy}
      control_plane_ip:10250: {expected: kubelet, description: API of the kubelet}
      control_plane_ip:10256: {expected: kube-proxy, description: health of kube-proxy}
