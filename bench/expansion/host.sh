#!/bin/bash
# Install a node's programs, kernel settings and container images, and start containerd and the API proxy.
# Runs on the new host, after an archive from pack-config.sh has been unpacked there.
# Usage: host.sh NAME ADDRESS BOOTSTRAP_ADDRESS IMAGE...
set -euo pipefail
name=$1 address=$2 bootstrap=$3
shift 3
images=("${@/#/images/}")
scratch=/var/cache/bench
mkdir -p $scratch/images

# Download a file from the bootstrap node, and verify its checksum.
fetch() { # PATH
    curl --fail --silent --show-error --output "$scratch/$1" "http://$bootstrap:8080/$1"
    (cd $scratch && grep " $1\$" /root/bench/SHA256SUMS | sha256sum --check --quiet)
}

# Import a downloaded image into containerd.
import() { # IMAGE
    ctr --namespace k8s.io images import "$scratch/images/$1.tar" >/dev/null
    rm "$scratch/images/$1.tar"
}

# Call a function once for each argument, in parallel. Fail if any call fails.
in_parallel() { # FUNCTION ARGUMENT...
    local work=$1 pids=() pid
    shift
    for argument in "$@"; do "$work" "$argument" & pids+=($!); done
    for pid in "${pids[@]}"; do wait "$pid"; done
}

in_parallel fetch "${images[@]/%/.tar}" &
fetch_pid=$!
cd /etc
shopt -s nullglob
# The configuration was copied from the bootstrap node. Substitute this node's name and address.
sed -i "s/\b${bootstrap//./\\.}\b/$address/g; s/\bbootstrap\b/$name/g" \
    systemd/system/kubelet.service kubernetes/kubelet.conf kubernetes/etcd/*.yaml kubernetes/ready-pods/*
# The Node already exists, with its taints.
sed -i '/^registerWithTaints/,/^[a-z]/ { /^registerWithTaints/d; /^[- ]/d }' kubernetes/kubelet.yaml
install -d -m 0700 kubernetes/manifests /var/lib/etcd
fetch node.tar
tar --extract --file $scratch/node.tar --directory / --no-same-owner --preserve-permissions --keep-directory-symlink
rm $scratch/node.tar
ldconfig
modprobe --all overlay br_netfilter 2>/dev/null || true
sysctl --quiet --load /etc/sysctl.d/90-metalk8s.conf
systemctl daemon-reload
systemctl enable --quiet --now containerd apiserver-proxy
ctr plugins list | grep -Eq 'grpc[^ ]* +cri .*ok *$' || systemctl restart containerd
wait $fetch_pid
in_parallel import "$@"
