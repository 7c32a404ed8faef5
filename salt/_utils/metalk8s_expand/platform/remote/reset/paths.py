"""Where a node keeps its files, and which of them a reset deletes."""

import re

CA_KEY = "/etc/kubernetes/pki/ca.key"
MANIFESTS = "/etc/kubernetes/manifests"
API_SERVER_MANIFEST = MANIFESTS + "/kube-apiserver.yaml"
KUBELET_UNIT = "/etc/systemd/system/kubelet.service"
# Where MetalK8s stores the kubelet's flags.
KUBELET_FLAGS = "/var/lib/kubelet/kubeadm-flags.env"
KUBELET_KUBECONFIG = "/etc/kubernetes/kubelet.conf"
MINION_CONFIG = "/etc/salt/minion"
MINION_CONFIG_DIRECTORY = "/etc/salt/minion.d"
MINION_ID = "/etc/salt/minion_id"
METALK8S_MINION_CONFIG = MINION_CONFIG_DIRECTORY + "/99-metalk8s.conf"
# Salt logs the difference when it rewrites a file, so this has the key of each renewed kubeconfig.
MINION_LOG = "/var/log/salt/minion"
# logrotate appends a number or a date.
MINION_LOGS = (MINION_LOG, MINION_LOG + ".[0-9]*", MINION_LOG + "-[0-9]*")
# MetalK8s's plugin for sos copies the minion's logs into these.
SOS_REPORTS = "/var/tmp/sosreport-*"
MINION_KEYS = "/etc/salt/pki/minion"
MASTER_KEY = MINION_KEYS + "/minion_master.pub"
REPOSITORY_FILES = "/etc/yum.repos.d/metalk8s-*.repo"
REPOSITORY_VARIABLE = "/etc/yum/vars/metalk8s_osmajorrelease"
# salt-ssh leaves the pillar here. On a control-plane node, that includes sa.key and the key that
# encrypts Secrets. salt-ssh creates the directory again when it needs it.
SALT_SSH_DIRECTORIES = "/var/tmp/.*_??????_salt"
# Where our own runs have salt-ssh unpack Salt. It loads compiled modules from there, and hardened
# hosts mount /var/tmp with noexec. /opt has the CNI plugins, so it cannot be mounted that way.
THIN_DIRECTORY = "/opt/metalk8s-expand-salt-ssh"
GRAINS = "/etc/salt/grains"
GRAINS_CACHE = "/var/cache/salt/minion/grains.cache.p"
FLANNEL_SUBNET_FILE = "/run/flannel/subnet.env"
BACKUPS = "/var/lib/metalk8s/backups"
FSTAB = "/etc/fstab"
# A node that serves a copy of the registry has its nginx configuration here, and mounts the ISOs
# of MetalK8s and of its Solutions in the other directory.
REGISTRY_CONFIG = "/var/lib/metalk8s/repositories"
ARCHIVE_MOUNTS = "/srv/scality"
DPKG_FILE_LISTS = "/var/lib/dpkg/info/*.list"

# A host that is not a node may have these paths too, such as a backup from which a bootstrap node
# is to be restored. They do not prove that the host was a node, and are only deleted on hosts whose
# kubelet or minion is configured with the node's name.
AMBIGUOUS_PATHS = (
    BACKUPS,
    REGISTRY_CONFIG,
    "/etc/salt/minion.d/99-metalk8s-local.conf",
    "/var/lib/image-cache",
    "/etc/sysconfig/containerd-image-preload",
    "/etc/systemd/system/containerd-image-preload-boot.service",
    "/etc/containerd/certs.d",
    "/etc/metalk8s/crypt",
    "/run/fluent-bit",
    SALT_SSH_DIRECTORIES,
    THIN_DIRECTORY,
    *MINION_LOGS,
    # A job that is killed while it writes a file leaves the new content here.
    "/tmp/__salt.tmp.*",
)
# Files that the role states of this project or of MetalK8s, or the programs they run, create on a
# host. Programs, packages, archives and other logs stay, since they hold no keys. Volumes stay:
# nothing below /var/lib/metalk8s/storage is listed. Files that identify the node go last, so that
# the next call recognizes and continues an interrupted reset. "*" stands for the rest of a name.
PATHS = (
    *AMBIGUOUS_PATHS,
    "/etc/kubernetes",
    "/var/lib/etcd",
    "/var/lib/kubelet",
    # Not all of /var/lib/cni: Podman stores the addresses of its containers there too.
    "/var/lib/cni/flannel",
    "/var/lib/cni/networks/cbr0",
    "/var/lib/cni/networks/k8s-pod-network",
    "/var/lib/cni/results/cbr0-*",
    # The runtime creates one of these for every Pod sandbox.
    "/var/lib/cni/results/cni-loopback-*",
    "/var/lib/cni/results/k8s-pod-network-*",
    "/etc/cni/net.d/10-flannel.conflist",
    "/etc/cni/net.d/10-calico.conflist",
    "/etc/cni/net.d/calico-kubeconfig",
    "/run/flannel",
    "/var/lib/calico",
    "/run/calico",
    "/run/nodeagent",
    "/var/lib/containerd",
    "/run/containerd",
    "/etc/containerd/config.toml",
    "/etc/crictl.yaml",
    "/etc/metalk8s/apiserver-proxy.cfg",
    "/etc/metalk8s/pki",
    "/var/lib/metalk8s/apiserver-proxy.conf",
    "/etc/modules-load.d/metalk8s.conf",
    "/etc/sysctl.d/60-metalk8s.conf",
    "/etc/sysctl.d/90-metalk8s.conf",
    REPOSITORY_FILES,
    REPOSITORY_VARIABLE,
    "/var/cache/salt/minion",
    "/run/salt/minion",
    "/etc/systemd/system/containerd.service.d/50-metalk8s.conf",
    "/etc/systemd/system/kubelet.service.d/09-standalone.conf",
    "/etc/systemd/system/kubelet.service.d/10-metalk8s.conf",
    "/etc/systemd/system/containerd.service",
    "/etc/systemd/system/apiserver-proxy.service",
    "/etc/systemd/system/salt-minion.service",
    "/etc/salt/minion.d/_schedule.conf",
    "/etc/salt/minion.d/beacons.conf",
    "/etc/salt/minion_id",
    "/etc/salt/pki/minion",
    "/etc/salt/minion.d/99-metalk8s.conf",
    "/etc/systemd/system/kubelet.service",
    "/etc/salt/minion",
)
# These show which node this is, and of which cluster. They are kept if another path could not be
# deleted, so that the next run can still identify the host.
IDENTITY_FILES = (MINION_ID, MINION_KEYS, METALK8S_MINION_CONFIG, KUBELET_UNIT, MINION_CONFIG)
# The reset removes these directories, unless something else is in them.
SHARED_DIRECTORIES = ("/var/lib/cni/networks", "/var/lib/cni/results", "/var/lib/cni")
# These may be on disks of their own. If they are empty, they do not show that the host was a node.
DATA_DIRECTORIES = ("/var/lib/etcd", "/var/lib/kubelet", "/var/lib/containerd")
ETCD_DATA = "/var/lib/etcd"
# Operators move these to other disks too.
ETCD_SUBDIRECTORIES = (ETCD_DATA + "/member/wal", ETCD_DATA + "/member")
# The names that the cluster puts into each directory. Nothing else shows that the target of a link
# is ours alone, so a reset refuses one with any other entry.
DIRECTORY_CONTENTS = {
    ETCD_DATA: "before-restore member restored stale-*",
    ETCD_DATA + "/member": "snap wal wal.tmp",
    ETCD_DATA + "/member/wal": "*.wal *.wal.broken [01].tmp",
    BACKUPS: "????????_??????.tar.gz",
    "/var/lib/kubelet": "*_state .kubelet-keep checkpoints config.yaml device-plugins image_manager"
    " instance-config.yaml kubeadm-flags.env pki plugins plugins_registry pod-resources pods",
    "/var/lib/containerd": "io.containerd.* tmpmounts",
    "/run/containerd": "containerd.sock* io.containerd.* runc s",
    "/var/lib/image-cache": "control-plane* worker*",
    "/var/cache/salt/minion": "*.p *_refresh accumulator extmods extrn_files file_backup"
    " file_lists files proc roots",
    "/var/lib/calico": "bird_ready endpoint-status mtu nodename",
    MINION_KEYS: "minion.pem minion.pub minion_master.pub",
    "/etc/kubernetes": "*.conf addons etcd kubelet.yaml manifests pki static-pods stopped",
}
ETCD_CONFIG_DIRECTORY = "/etc/kubernetes/etcd"
# The file in etcd's configuration directory that records the mount point of its data.
MOUNT_RECORD_NAME = "data-mount"
# Mounts below these paths (not at them) belong to the kubelet and the runtime.
POD_MOUNT_PARENTS = (
    "/var/lib/kubelet/pods",
    "/var/lib/kubelet/plugins",
    "/var/lib/containerd/tmpmounts",
    "/run/containerd",
    "/run/calico",
)
# Where the runtime keeps the network namespace of a Pod. Podman uses the same names.
NETNS_PATTERN = re.compile(r"/run/netns/cni-[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}")
CALICO_CONFIG = "/etc/cni/net.d/10-calico.conflist"
