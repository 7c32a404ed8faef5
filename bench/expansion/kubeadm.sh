#!/bin/bash
# Install containerd, the images and the kubelet on a host, so that kubeadm can initialize or join it.
# Usage: kubeadm.sh NAME ADDRESS BOOTSTRAP_ADDRESS IMAGE...
set -euo pipefail
# Discard the Kubernetes configuration from pack-config.sh, which belongs to the Salt-deployed cluster.
# host.sh edits three of those files, so leave empty placeholders until it has run.
rm -rf /etc/kubernetes
mkdir -p /etc/kubernetes
: >/etc/kubernetes/kubelet.conf
: >/etc/kubernetes/kubelet.yaml
: >/etc/systemd/system/kubelet.service
# The kubeadm cluster has a single API endpoint, so host.sh must not start the API proxy.
sed -i 's/ apiserver-proxy$//' /root/bench/host.sh
bash /root/bench/host.sh "$@"
rm /etc/kubernetes/kubelet.conf /etc/kubernetes/kubelet.yaml
cat >/etc/systemd/system/kubelet.service <<END
[Service]
Environment=KUBELET_KUBEADM_ARGS=
EnvironmentFile=-/var/lib/kubelet/kubeadm-flags.env
ExecStart=/usr/local/bin/kubelet --bootstrap-kubeconfig=/etc/kubernetes/bootstrap-kubelet.conf \\
    --kubeconfig=/etc/kubernetes/kubelet.conf --config=/var/lib/kubelet/config.yaml --node-ip=$2 \$KUBELET_KUBEADM_ARGS
Restart=always
RestartSec=2
[Install]
WantedBy=multi-user.target
END
systemctl daemon-reload
curl --fail --silent "http://$3:8080/client.tar" | tar -C / -xf -
