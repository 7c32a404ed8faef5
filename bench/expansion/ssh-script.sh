#!/bin/bash
# Add nodes to the lab's cluster over parallel SSH, without Salt and without safety checks.
# The time that this takes is a lower bound for an expansion. Runs on the bootstrap node.
# Usage: ssh-script.sh NAME=ADDRESS=ROLES...
set -euo pipefail
cd /root/bench
export KUBECONFIG=/etc/kubernetes/admin.conf
pki=/etc/kubernetes/pki
bootstrap=$(sed -n 's/.*--node-ip=//p' /etc/systemd/system/kubelet.service)
scratch=$(mktemp -d)
trap 'rm -rf "$scratch"' EXIT

# Run a command on a host, reusing one SSH connection per host.
on() { # ADDRESS COMMAND...
    ssh -i /etc/metalk8s/pki/salt-bootstrap -o UserKnownHostsFile=/etc/metalk8s/pki/known_hosts -o BatchMode=yes \
        -o ControlMaster=auto -o ControlPath="$scratch/%h" -o ControlPersist=30 "root@$1" "${@:2}"
}

etcd() {
    etcdctl --endpoints="https://$bootstrap:2379" --cacert=$pki/etcd/ca.crt --cert=$pki/etcd/healthcheck-client.crt \
        --key=$pki/etcd/healthcheck-client.key "$@"
}

# Print the manifest of a Node, with the labels and taints of its roles.
print_node_manifest() { # NAME ROLES
    local role
    printf '{"apiVersion": "v1", "kind": "Node", "metadata": {"name": "%s", "labels": {"bench": ""' "$1"
    for role in ${2//,/ }; do printf ', "node-role.kubernetes.io/%s": ""' "$role"; done
    printf '}}, "spec": {"taints": ['
    for role in ${2//,/ }; do
        test "$role" = node || printf '{"key": "node-role.kubernetes.io/%s", "effect": "NoSchedule"},' "$role"
    done | sed 's/,$//'
    printf ']}}\n'
}

# Generate a node's keys on its host, sign them here, and install the certificates there.
issue_certificates() { # NAME ADDRESS ROLES
    on "$2" bash /root/bench/keys.sh "$1" "$2" "$3" | bash sign.sh | on "$2" tar -C $pki -xf -
}

# Install a host's configuration, certificates, programs and images, and start its kubelet.
prepare() { # NAME ADDRESS ROLES
    local config=node images="pause kube-proxy flannel busybox" certificates_pid
    case "$3" in
        *master*) config=master images="$images etcd kube-apiserver kube-controller-manager kube-scheduler" ;;
        *infra*) images="$images coredns" ;;
    esac
    tar -cf - keys.sh host.sh SHA256SUMS | on "$2" "mkdir -p /root/bench && tar -C /root/bench -xf -"
    on "$2" tar -C / -xf - <"$config.tar"
    issue_certificates "$1" "$2" "$3" &
    certificates_pid=$!
    on "$2" bash /root/bench/host.sh "$1" "$2" "$bootstrap" "$images"
    wait $certificates_pid
    on "$2" systemctl enable --quiet --now kubelet
}

# Retry a command until it succeeds, for at most five minutes.
retry() { # COMMAND...
    local end=$((SECONDS + 300))
    until "$@" >/dev/null 2>&1; do
        ((SECONDS < end)) || { echo "still failing after five minutes: $*" >&2; return 1; }
        sleep 0.1
    done
}

# Add an etcd learner, and save etcdctl's output in the file "member".
add_learner() { # NAME ADDRESS
    etcd member add "$1" --peer-urls="https://$2:2380" --learner >member
}

# Make a prepared host a voting etcd member, then start its control plane.
join_control_plane() { # NAME ADDRESS
    local member cluster
    # A kubelet whose Node has no capacity yet rejects a static Pod and never retries it.
    retry kubectl wait --for=condition=Ready --timeout=120s "node/$1"
    # etcd rejects a new member for a few seconds after the previous one.
    retry add_learner "$1" "$2"
    member=$(<member)
    cluster=$(sed -n 's/^ETCD_INITIAL_CLUSTER="\(.*\)"/\1/p' <<<"$member")
    on "$2" "sed -i 's|^initial-cluster: .*|initial-cluster: $cluster|' /etc/kubernetes/etcd/etcd.yaml &&
             mv /etc/kubernetes/ready-pods/etcd.yaml /etc/kubernetes/manifests/"
    retry etcd member promote "$(sed -n 's/^Member *\([0-9a-f]*\) added.*/\1/p' <<<"$member")"
    on "$2" 'mv /etc/kubernetes/ready-pods/* /etc/kubernetes/manifests/'
    retry curl --fail --cacert $pki/ca.crt "https://$2:6443/readyz"
}

for node in "$@"; do
    IFS='=' read -r name address roles <<<"$node"
    print_node_manifest "$name" "$roles"
done | kubectl apply -f - >/dev/null
# Prepare all hosts in parallel, but add etcd members one at a time.
declare -A prepare_pids
for node in "$@"; do
    IFS='=' read -r name address roles <<<"$node"
    prepare "$name" "$address" "$roles" &
    prepare_pids[$name]=$!
done
for node in "$@"; do
    IFS='=' read -r name address roles <<<"$node"
    wait "${prepare_pids[$name]}"
    case "$roles" in *master*) join_control_plane "$name" "$address" ;; esac
done
for node in "$@"; do
    retry kubectl wait --for=condition=Ready --timeout=120s "node/${node%%=*}"
done
