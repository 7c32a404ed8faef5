"""Turn the lab's first host into a MetalK8s bootstrap node.

The host runs the Salt master with the same mounts and configuration as in MetalK8s. It becomes the
first node of the cluster through the same role states (``salt/roles``) that deploy every other
node.

The lab does not contain MetalK8s itself. By default, this project's deployment states take the
place of MetalK8s's. With ``LAB_TREE=134``, they are combined with the "imitation": the states in
``lab/metalk8s_134``, which behave like those of MetalK8s 134. With ``LAB_TREE=133``,
``imitation_133`` adapts them to Salt 3002, and the extension is left for its installer to install.
"""

from __future__ import annotations

import hashlib
import json
import shutil
import sys
import tempfile
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from metalk8s_lab import imitation_133
from metalk8s_lab.builders import artifacts, rocky, rpms, salt_3002, salt_python, wheel_image
from metalk8s_lab.builders.cache import file_digest
from metalk8s_lab.command import run
from metalk8s_lab.errors import LabError
from metalk8s_lab.hosts import identity
from metalk8s_lab.lab import ARTIFACTS_ON_BOOTSTRAP, Lab
from metalk8s_lab.progress import report_step
from metalk8s_lab.topology import (
    BOOTSTRAP,
    NETWORKS,
    NON_WORKER_NODES,
    SUBNETS,
    WORKLOAD_SUBNET,
    list_hosts,
)

REPOSITORY = Path(__file__).resolve().parents[2]
FILES = REPOSITORY / "lab" / "files"
# States and modules that imitate those of MetalK8s 134, for LAB_TREE=134.
IMITATION_TREE = REPOSITORY / "lab" / "metalk8s_134"
ROSTER_MODULE = "_roster/kubernetes_nodes.py"
# Where an operator installs the extension. Nothing else that the container mounts survives an
# upgrade of MetalK8s.
EXTENSION_DIR = "/etc/salt/metalk8s-expand"
LAUNCHER = "/usr/bin/metalk8s-expand"
# The Salt commands that run in the master's container.
SALT_COMMANDS = ("salt", "salt-cp", "salt-key", "salt-run", "salt-ssh")
CONTAINER_SCRIPT = "/usr/local/sbin/salt-master-container"
# ``salt-master-container restart`` copies this manifest to the kubelet's directory.
PREPARED_MANIFEST = "/etc/kubernetes/static-pods/salt-master.yaml"
# The directories of salt/ that are served below salt://metalk8s/. Their URLs are the same whether
# the extension is installed from the wheel or synced from file_roots.
SERVED_PATHS = {name: f"metalk8s/{name}" for name in ("orchestrate", "reactor", "roles")}
# The directories of salt/ that replace parts of MetalK8s, and therefore go into its tree.
METALK8S_DIRECTORIES = ("orchestrate", "roles")
# The templates in lab/files, with their paths on the host.
CONFIG_FILES = {
    "99-metalk8s.conf": "/etc/salt/master.d/99-metalk8s.conf",
    "99-metalk8s-roots.conf": "/etc/salt/master.d/99-metalk8s-roots.conf",
    "10-lab.conf": "/etc/salt/master.d/10-lab.conf",
    "bootstrap.yaml": "/etc/metalk8s/bootstrap.yaml",
    "minion": "/etc/salt/minion",
    "local-minion": "/etc/salt/local/minion",
}
# The same for MetalK8s's pillar, with paths relative to its directory.
PILLAR_FILES = {"metalk8s-top.sls": "top.sls", "cluster.sls": "cluster.sls"}
DECLARATION = "metalk8s_expand.sls"
# This file is written last, so that the next ``up`` repeats an interrupted provisioning.
PROVISIONED_MARKER = "/var/lib/metalk8s-provisioned"
# If the master has the extension as a wheel, minions sync these directories from ``MINIONS_TREE``.
# The SLS files are then served from the master's site-packages.
MINION_DIRECTORIES = ("_modules", "_states", "_utils")
MINIONS_TREE = f"{EXTENSION_DIR}/minions"
# MetalK8s reads the addresses of nodes from the mine. Only the bootstrap minion has these functions
# in its configuration. The others get them from the pillar, once they have a Node.
MINE_CONFIG = """mine_functions:
  control_plane_ip:
    - mine_function: grains.get
    - metalk8s:control_plane_ip
  workload_plane_ip:
    - mine_function: grains.get
    - metalk8s:workload_plane_ip
"""
# Text replacements that remove the promotion of the etcd learner from salt/roles/master. The
# imitation's orchestration adds the node as a voting etcd member instead, as MetalK8s does.
MASTER_ROLE_PATCHES = (
    ('{"metalk8s_expand_etcd": "Promote the etcd member"}', '{"sls": "metalk8s.roles.etcd"}'),
    ("set starts_early = is_joining_control_plane", "set starts_early = False"),
)
# MetalK8s's admin.conf bypasses the API proxy, so kubectl keeps working while the proxy restarts.
KUBECONFIG_PATCHES = (
    (
        "server: {{ api }}",
        'server: {{ "https://" ~ node.address ~ ":6443" if "admin.conf" in path else api }}',
    ),
)
# MetalK8s installs a minion and packages without any pillar data about the node.
NODE_PATCHES = (
    (
        "set node = pillar.metalk8s.node",
        'set node = pillar.metalk8s.get("node") or {"name": grains.id, "roles": []}',
    ),
)
MINION_PATCHES = (
    # MetalK8s takes the master's address from the ready endpoints of its Service.
    ("cluster.bootstrap.address", 'pillar.metalk8s.endpoints["salt-master"][0].ip'),
    ("Fetch {{ name }}:", "include: [metalk8s.salt.minion.installed]\n\nFetch {{ name }}:"),
)
MINION_CONFIG_PATCHES = (("grains_cache: false", "grains_cache: true"),)
# MetalK8s's CoreDNS has no disruption budget, and its replicas may share a node.
COREDNS_PATCHES = (
    (
        """apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {name: coredns, namespace: kube-system}
spec:
  maxUnavailable: 1
  selector: {matchLabels: {k8s-app: kube-dns}}
---
""",
        "",
    ),
    (
        """          # Two on one node would be one: the second waits for a second infra node.
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector: {matchLabels: {k8s-app: kube-dns}}
""",
        """          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 1
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector: {matchLabels: {k8s-app: kube-dns}}
""",
    ),
    (", maxSurge: 0", ""),
)
KUBE_PROXY_PATCHES = (("mode: nftables", "mode: iptables"),)
# flannel stands in for Calico. It takes the first of these interfaces that the host has.
FLANNEL_PATCHES = (("--iface=$(HOST_IP)", "--iface=host1, --iface=$(HOST_IP)"),)
# What an imitation serves on port 8080: its RPM repositories, and links to the artifacts.
REPOSITORIES_ON_BOOTSTRAP = "/srv/repositories"
# An imitation reaches this node as an ordinary user.
SUDO_NODE = "cp-1"
# This project's SLS for the API server proxy. The imitation has one at another path instead.
API_PROXY_SLS = "node/apiserver_proxy.sls"
ADD_ONS_SLS = (
    "metalk8s.salt.master.deployed",
    "metalk8s.repo.deployed",
    "metalk8s.addons.node-problem-detector.deployed.chart",
)
# Fields of the two containers in the master's Pod. Like MetalK8s's, the imitation's Pod has strict
# probes and no CPU request, so it can become unready under load.
IMITATION_CONTAINERS = {
    "MASTER_FIELDS": """readinessProbe:
        exec: {command: [salt-run, event.send, test]}
        initialDelaySeconds: 10
        periodSeconds: 20
        timeoutSeconds: 10""",
    "API_FIELDS": "readinessProbe: {httpGet: {scheme: HTTPS, host: '@ADDRESS@', port: api}}",
}
STANDALONE_CONTAINERS = {
    "MASTER_FIELDS": """readinessProbe: {tcpSocket: {port: 4506}, periodSeconds: 5}
      resources: {requests: {cpu: 500m, memory: 256Mi}}""",
    "API_FIELDS": "readinessProbe: {tcpSocket: {port: 4507}, periodSeconds: 5}",
}
IMITATION_EXT_PILLARS = """  - metalk8s: /etc/metalk8s/bootstrap.yaml
  - metalk8s_endpoints: /etc/salt/master-kubeconfig.conf
  - metalk8s_nodes: /etc/salt/master-kubeconfig.conf
  - metalk8s_solutions: {}
  - metalk8s_etcd: {}
"""
# Allow starting jobs through salt-api, as MetalK8s's UI does. The lab authenticates with a shared
# secret, whereas MetalK8s validates a token with the Kubernetes API.
IMITATION_API_AUTH = """netapi_enable_clients: [local, local_async, runner, runner_async, wheel]
external_auth:
  sharedsecret:
    root: ['.*', '@runner', '@wheel', '@jobs']
sharedsecret: lab
"""
COMMAND_TIMEOUT_S = 600


def provision(lab: Lab) -> None:
    """Bring the bootstrap host to the state of a fresh MetalK8s installation.

    Do nothing if the host has already been provisioned from the same inputs.
    """
    fingerprint = compute_fingerprint(lab)
    if is_provisioned(lab, fingerprint):
        return
    with report_step("bootstrap: installing Salt and the state trees"):
        install_salt(lab)
        install_trees(lab)
        if lab.settings.rocky_release:
            install_repositories(lab)
        configure(lab)
    with report_step("bootstrap: deploying the control plane"), ThreadPoolExecutor(1) as pool:
        image_import = pool.submit(import_image, lab)
        apply_roles(lab)
        image_import.result()
    with report_step("bootstrap: starting the Salt master and minion"):
        start_salt(lab)
    lab.write_file(BOOTSTRAP, PROVISIONED_MARKER, fingerprint)


def is_provisioned(lab: Lab, fingerprint: str) -> bool:
    """Return whether the bootstrap host was fully provisioned from the current inputs.

    ``fingerprint`` is the digest of those inputs (source files, settings and built programs). It is
    compared with the one that the last complete provisioning stored on the host.
    """
    script = f'test "$(cat {PROVISIONED_MARKER})" = "$1"'
    result = lab.exec(BOOTSTRAP, ["sh", "-c", script, "same", fingerprint], check=False)
    return result.returncode == 0


def compute_fingerprint(lab: Lab) -> str:
    """Return a digest of the files and settings from which the bootstrap host is provisioned."""
    digest = hashlib.sha256((lab.artifacts / "artifacts.json").read_bytes())
    digest.update(f"{lab.settings.install} {lab.settings.tree}".encode())
    digest.update(lab.settings.family.encode())
    digest.update(render_known_hosts(lab).encode())
    imitations = (IMITATION_TREE, imitation_133.SOURCES)
    extension = (REPOSITORY / "salt", REPOSITORY / "packaging/bundle")
    for directory in (*extension, FILES, *imitations, Path(__file__).parent):
        for path in sorted(directory.rglob("*")):
            if path.is_file() and "__pycache__" not in path.parts:
                digest.update(f"{path.relative_to(REPOSITORY)}\0".encode() + path.read_bytes())
    return digest.hexdigest()


def install_salt(lab: Lab) -> None:
    """Unpack Salt's virtualenv at /opt/salt on the bootstrap host, unless it is up to date."""
    checksum = artifacts.read_index(lab.artifacts)["salt-master.tar"]["sha256"]
    script = (
        'test "$(cat /opt/salt/.sha256 2>/dev/null)" = "$1" && exit 0; '
        # A running minion would write bytecode there.
        "systemctl stop salt-minion 2>/dev/null; "
        "rm -rf /opt/salt && tar -C / -xf /srv/artifacts/salt-master.tar "
        '&& echo "$1" > /opt/salt/.sha256'
    )
    lab.exec(BOOTSTRAP, ["sh", "-c", script, "install", checksum], timeout=COMMAND_TIMEOUT_S)


def install_repositories(lab: Lab) -> None:
    """Give the bootstrap host of an imitation what it needs to serve packages."""
    repositories = rocky.build(lab.settings) / rocky.REPOSITORIES
    lab.copy_tree(BOOTSTRAP, repositories, REPOSITORIES_ON_BOOTSTRAP)
    script = f"""
        ln -s {ARTIFACTS_ON_BOOTSTRAP}/* {REPOSITORIES_ON_BOOTSTRAP}
        # MetalK8s serves each repository under its saltenv and the system's major release.
        cd {REPOSITORIES_ON_BOOTSTRAP}
        for version in [0-9]*; do
            for major in 8 9; do
                mkdir -p metalk8s-$version/redhat/$major
                ln -sfn ../../../$version metalk8s-$version/redhat/$major/metalk8s-scality-el$major
            done
        done
        # MetalK8s has no directory index. The server's user can enter these, but not list them.
        chmod 0711 metalk8s-*/redhat metalk8s-*/redhat/*
        # The HTTP server and the lab's scripts need a newer Python than 3.6.
        ln -sf {rpms.DEBIAN_PYTHON} /usr/bin/python3
    """
    lab.exec(BOOTSTRAP, ["sh", "-ec", script])


def install_trees(lab: Lab) -> None:
    """Copy the repository's salt/ directory to the bootstrap host, as three Salt file roots.

    The states that deploy a node go where MetalK8s keeps its states, and the extension goes where
    an operator would install it. The third directory has only the modules that minions need. It is
    served when the master has the extension as a wheel.

    With the imitation of MetalK8s 133, a private copy of the library replaces the last two.
    The other labs also get the ``metalk8s-expand`` command.
    """
    salt = REPOSITORY / "salt"
    with tempfile.TemporaryDirectory() as scratch:
        metalk8s_tree = Path(scratch) / "metalk8s"
        extension_tree = Path(scratch) / "extension"
        minions_tree = Path(scratch) / "minions"
        for source in sorted(path for path in salt.iterdir() if path.is_dir()):
            tree = metalk8s_tree if source.name in METALK8S_DIRECTORIES else extension_tree
            shutil.copytree(source, tree / SERVED_PATHS.get(source.name, source.name))
        # On a real cluster, MetalK8s provides the roster module of this name.
        (metalk8s_tree / ROSTER_MODULE).parent.mkdir()
        shutil.copy(FILES / "kubernetes_nodes.py", metalk8s_tree / ROSTER_MODULE)
        if lab.settings.tree != "own":
            _overlay_imitation(metalk8s_tree)
        if lab.settings.tree == "133":
            library = Path(scratch) / "library"
            imitation_133.write_library(salt, library)
            imitation_133.overlay(metalk8s_tree, library)
            lab.copy_tree(BOOTSTRAP, library, imitation_133.LIBRARY)
        else:
            # The upgrade tests start a lab from the sources of releases without a launcher.
            if (REPOSITORY / "packaging/bundle/launcher_files.py").exists():
                _install_from_archive(lab, extension_tree, Path(scratch) / "dist")
            for name in MINION_DIRECTORIES:
                shutil.copytree(salt / name, minions_tree / name)
            lab.copy_tree(BOOTSTRAP, extension_tree, f"{EXTENSION_DIR}/salt")
            lab.copy_tree(BOOTSTRAP, minions_tree, MINIONS_TREE)
        lab.copy_tree(BOOTSTRAP, metalk8s_tree, f"{lab.settings.archive}/salt")


def _install_from_archive(lab: Lab, tree: Path, build_directory: Path) -> None:
    """Install the archive's launcher. For MetalK8s, also put its packed library in ``tree``."""
    python = ["env", f"PYTHONPATH={REPOSITORY / 'packaging'}", sys.executable, "-B"]
    run([*python, "-m", "bundle.build", build_directory])
    [archive] = build_directory.glob("*.tar.gz")
    run(["tar", "-xf", archive, "-C", build_directory, "--strip-components=1"])
    launcher = (build_directory / "command/metalk8s-expand").read_text()
    lab.write_file(BOOTSTRAP, LAUNCHER, launcher, 0o755)
    if lab.settings.tree == "134":
        shutil.rmtree(tree / "_utils")
        shutil.copytree(build_directory / "salt", tree, dirs_exist_ok=True)


def _overlay_imitation(tree: Path) -> None:
    """Modify the Salt file root ``tree`` so that it deploys nodes as MetalK8s 134 does.

    Replace this project's orchestrations with the files in ``lab/metalk8s_134``, which imitate
    MetalK8s's, and patch this project's role states to work with them.
    """
    roles = tree / SERVED_PATHS["roles"]
    shutil.rmtree(tree / SERVED_PATHS["orchestrate"])
    (roles / API_PROXY_SLS).unlink()
    shutil.copytree(IMITATION_TREE, tree, dirs_exist_ok=True)

    _patch_role_file(roles, "master/init.sls", MASTER_ROLE_PATCHES)
    _patch_role_file(roles, "map.jinja", KUBECONFIG_PATCHES + NODE_PATCHES)
    _patch_role_file(roles, "minion.sls", MINION_PATCHES)
    _patch_role_file(roles, "node/files/minion.j2", MINION_CONFIG_PATCHES)
    _patch_role_file(roles, "addons/files/coredns.yaml.j2", COREDNS_PATCHES)
    _patch_role_file(roles, "addons/files/kube-proxy.yaml.j2", KUBE_PROXY_PATCHES)
    _patch_role_file(roles, "addons/files/flannel.yaml.j2", FLANNEL_PATCHES)


def _patch_role_file(roles: Path, name: str, patches: tuple[tuple[str, str], ...]) -> None:
    text = (roles / name).read_text()
    for original, replacement in patches:
        if original not in text:
            raise LabError(f"cannot patch salt/roles/{name}: {original!r} not found")
        text = text.replace(original, replacement)
    (roles / name).write_text(text)


def configure(lab: Lab) -> None:
    """Write the Salt configuration, the pillar, the SSH files and the master's Pod manifest."""
    for name, path in CONFIG_FILES.items():
        lab.write_file(BOOTSTRAP, path, render_template(lab, name))
    for name, path in PILLAR_FILES.items():
        lab.write_file(
            BOOTSTRAP, f"{lab.settings.archive}/pillar/{path}", render_template(lab, name)
        )
    if lab.settings.tree == "133":
        for path, text in imitation_133.HOST_FILES.items():
            lab.write_file(BOOTSTRAP, path, text)
    else:
        lab.write_file(
            BOOTSTRAP, f"{EXTENSION_DIR}/pillar/top.sls", render_template(lab, "top.sls")
        )
        extension_config = render_extension_config(lab)
        lab.write_file(BOOTSTRAP, "/etc/salt/master.d/zz-metalk8s-expand.conf", extension_config)
    if lab.settings.tree == "134":
        script = (FILES / "ssh-preflight.sh").read_text()
        lab.write_file(BOOTSTRAP, "/etc/salt/ssh-preflight.sh", script)
    _write_if_missing(lab, f"{EXTENSION_DIR}/pillar/{DECLARATION}", render_declaration(lab))
    lab.write_file(BOOTSTRAP, "/etc/metalk8s/cluster.json", render_cluster_pillar(lab))

    # salt-ssh falls back to this roster. It must be empty, and a missing file causes a traceback.
    lab.write_file(BOOTSTRAP, "/etc/salt/roster", "{}\n")
    lab.write_file(BOOTSTRAP, "/etc/metalk8s/pki/salt-bootstrap", lab.ssh_key.read_text(), 0o600)
    lab.write_file(BOOTSTRAP, "/etc/metalk8s/pki/known_hosts", render_known_hosts(lab))

    wrapper = (FILES / "salt_master_container.py").read_text()
    lab.write_file(BOOTSTRAP, CONTAINER_SCRIPT, wrapper, 0o755)
    for name in SALT_COMMANDS:
        lab.write_file(BOOTSTRAP, f"/usr/local/sbin/{name}", wrapper, 0o755)
    lab.exec(BOOTSTRAP, ["install", "-d", "-m", "0700", str(Path(PREPARED_MANIFEST).parent)])
    lab.write_file(BOOTSTRAP, PREPARED_MANIFEST, render_master_manifest(lab), 0o600)


def render_declaration(lab: Lab) -> str:
    """Return the initial ``metalk8s_expand`` pillar file, which lists four hosts as nodes to add.

    These are cp-1, cp-2, infra-1 and worker-1. In a dual-stack lab, SSH uses their IPv4 addresses,
    which are outside the cluster network.
    """
    text = (FILES / DECLARATION).read_text()
    for host in list_hosts(len(NON_WORKER_NODES) + 1, lab.settings.family):
        ssh = "".join(f"\n      ssh: {{host: {address}}}" for address in host.other_addresses)
        if lab.settings.rocky_release and host.name == SUDO_NODE:
            ssh = "\n      ssh: {user: deploy, sudo: true}"
        text = text.replace(f"address: @{host.name}@", f"address: {host.address}{ssh}")
    return text


def render_template(lab: Lab, filename: str) -> str:
    """Return a file from lab/files with its ``@NAME@`` placeholders filled in."""
    networks = NETWORKS[lab.bootstrap.address.version]
    subnet = SUBNETS[lab.settings.family][0]
    uses_imitation = lab.settings.tree != "own"
    values = {
        **(IMITATION_CONTAINERS if uses_imitation else STANDALONE_CONTAINERS),
        "ARCHIVE": lab.settings.archive,
        "VERSION": lab.settings.metalk8s_version,
        "SALTENV": lab.settings.saltenv,
        "MINE": MINE_CONFIG,
        "GRAINS_CACHE": str(uses_imitation),
        "ADDRESS": str(lab.bootstrap.address),
        "NETWORK": str(subnet),
        "WORKLOAD_NETWORK": str(WORKLOAD_SUBNET if lab.settings.has_workload_plane else subnet),
        "PODS": networks.pod,
        "SERVICES": networks.service,
        # Without this option, Salt resolves only IPv4 addresses.
        "IPV6": "ipv6: true\n" if lab.bootstrap.address.version == 6 else "",
        "PILLARS": IMITATION_EXT_PILLARS if uses_imitation else "",
        "GATHER_JOB_TIMEOUT": "10" if uses_imitation else "15",
        "LOGIN": IMITATION_API_AUTH if uses_imitation else "",
    }
    text = (FILES / filename).read_text()
    if lab.settings.tree == "133":
        text = imitation_133.patch_template(filename, text)
    for name, value in values.items():
        text = text.replace(f"@{name}@", value)
    return text


def render_extension_config(lab: Lab) -> str:
    """Return the master configuration that an operator adds to enable the extension.

    If the extension is installed as a wheel, ``file_roots`` leaves out its master-side plugins,
    because ``saltutil.sync_all`` would install copies that override those of the wheel.
    """
    if lab.settings.install == "wheel":
        python = salt_python.get_library_directory_name(lab.settings.salt_version)
        package = f"/opt/salt/lib/{python}/site-packages/metalk8s_expand"
        file_roots = [MINIONS_TREE, f"{package}/srv/beside"]
    else:
        package = f"{EXTENSION_DIR}/salt/_utils/metalk8s_expand"
        file_roots = [f"{EXTENSION_DIR}/salt"]
    config = {
        # Salt appends these roots to those in MetalK8s's configuration file.
        "file_roots": {lab.settings.saltenv: file_roots},
        "pillar_roots": {"base": [f"{package}/pillar_guard", f"{EXTENSION_DIR}/pillar"]},
        # This project's role states request all certificates of a node in one call. MetalK8s's
        # request them one by one, with a function that MetalK8s's configuration already allows.
        "peer": {".*": ["metalk8s_expand_ca.sign"]},
    }
    return json.dumps(config, indent=1)


def render_master_manifest(lab: Lab) -> str:
    """Return the Salt master's static Pod manifest.

    It contains the image's checksum, so that the kubelet replaces the Pod when the image changes.
    """
    reference, checksum = _describe_master_image(lab)
    text = render_template(lab, "salt-master.yaml")
    return text.replace("@IMAGE@", reference).replace("@DIGEST@", checksum)


def _describe_master_image(lab: Lab) -> tuple[str, str]:
    """Return the reference of the Salt master's image and the SHA-256 of its archive."""
    if lab.settings.install == "wheel":
        archive = wheel_image.build(lab.settings, lab.artifacts) / wheel_image.ARCHIVE
        return wheel_image.REFERENCE, file_digest(archive)
    artifact = artifacts.read_index(lab.artifacts)["images/salt-master.tar"]
    return artifact["image"], artifact["sha256"]


def render_cluster_pillar(lab: Lab) -> str:
    """Return the pillar that describes the cluster to every minion, as JSON."""
    checksums = {}
    images = {}
    for name, artifact in artifacts.read_index(lab.artifacts).items():
        checksums[name] = artifact["sha256"]
        if "image" in artifact:
            images[Path(name).stem] = artifact["image"]

    address = lab.bootstrap.address
    networks = NETWORKS[address.version]
    url_host = f"[{address}]" if address.version == 6 else str(address)
    served = REPOSITORIES_ON_BOOTSTRAP if lab.settings.rocky_release else ARTIFACTS_ON_BOOTSTRAP
    cluster = {
        "version": lab.settings.metalk8s_version,
        "bootstrap": {
            "name": BOOTSTRAP,
            "address": str(address),
            "roles": ["bootstrap", "master", "etcd", "infra"],
            "taints": ["bootstrap", "infra"],
        },
        "networks": {
            "pod": networks.pod,
            "service": networks.service,
            "dns": networks.dns,
            "domain": "cluster.local",
        },
        "artifacts": {
            "url": f"http://{url_host}:8080",
            "directory": served,
            "sha256": checksums,
        },
        "images": images,
        # Only containers that share a kernel need these values. Real machines keep the defaults.
        "cgroup_driver": "cgroupfs",
        "restrict_oom_score_adj": True,
        "kubelet": {"failCgroupV1": False, "failSwapOn": False},
    }
    return json.dumps({"metalk8s": {"cluster": cluster}}, indent=1, sort_keys=True)


def render_known_hosts(lab: Lab) -> str:
    """Return an SSH known_hosts file with the host key of every host in the lab."""
    lines = []
    for host in lab.hosts:
        key_file = identity.locate_host_key(lab.settings, host).with_suffix(".pub")
        key_type, key = key_file.read_text().split()[:2]
        names = ",".join([*map(str, host.addresses), host.name])
        lines.append(f"{names} {key_type} {key}\n")
    return "".join(lines)


def apply_roles(lab: Lab) -> None:
    """Deploy the first node by applying ``metalk8s.roles.bootstrap`` with ``salt-call --local``.

    Raise ``LabError`` if any state fails.
    """
    # If an API server is installed, the pillar queries it. It may still be starting after a boot.
    wait_for_api = (
        "test -e /etc/kubernetes/manifests/kube-apiserver.yaml || exit 0; "
        "for i in $(seq 120); do kubectl get --raw /readyz >/dev/null 2>&1 && exit 0; sleep 1; done; "
        "exit 1"
    )
    wait = ["env", "KUBECONFIG=/etc/kubernetes/admin.conf", "sh", "-c", wait_for_api]
    lab.exec(BOOTSTRAP, wait, timeout=COMMAND_TIMEOUT_S)

    # The states of the bootstrap node need Salt's x509_v2, which Salt 3002 does not have.
    program = (
        f"{salt_3002.SALT_3006_PREFIX}/bin/salt-call" if lab.settings.tree == "133" else "salt-call"
    )
    salt_call = [program, "--local", "--config-dir=/etc/salt/local", "--retcode-passthrough"]
    sync = [*salt_call, "saltutil.sync_all", f"saltenv={lab.settings.saltenv}"]
    lab.exec(BOOTSTRAP, sync, timeout=COMMAND_TIMEOUT_S)

    pillar = json.dumps({"metalk8s": {"new_etcd_cluster": True}})
    apply = [
        *salt_call,
        "--out=json",
        "state.apply",
        "metalk8s.roles.bootstrap",
        f"saltenv={lab.settings.saltenv}",
        f"pillar={pillar}",
    ]
    result = lab.exec(BOOTSTRAP, apply, timeout=COMMAND_TIMEOUT_S, check=False)
    failures = _parse_state_failures(result.stdout)
    if result.returncode or failures:
        details = "\n".join(failures) or result.stdout + result.stderr
        raise LabError(f"the bootstrap node's roles failed:\n{details}")


def import_image(lab: Lab) -> None:
    """Import the Salt master's image on the bootstrap host as soon as containerd responds.

    This runs concurrently with the Salt states that deploy the node, because the import takes
    longer than they do.
    """
    _, checksum = _describe_master_image(lab)
    archive = "/srv/artifacts/images/salt-master.tar"
    if lab.settings.install == "wheel":
        image_directory = wheel_image.build(lab.settings, lab.artifacts)
        lab.copy_tree(BOOTSTRAP, image_directory, "/var/cache/metalk8s/wheel")
        archive = f"/var/cache/metalk8s/wheel/{wheel_image.ARCHIVE}"
    script = """
marker=/var/lib/containerd/salt-master.imported
for i in $(seq 600); do
    ctr version >/dev/null 2>&1 || { sleep 0.5; continue; }
    test "$(cat $marker 2>/dev/null)" = "$1" && exit 0
    ctr --namespace k8s.io images import "$2" && echo "$1" > $marker
    exit
done
echo 'containerd does not respond' >&2
exit 1
"""
    command = ["sh", "-c", script, "import", checksum, archive]
    lab.exec(BOOTSTRAP, command, timeout=COMMAND_TIMEOUT_S)


def start_salt(lab: Lab) -> None:
    """Start the Salt master and the bootstrap minion, and sync the minion's modules.

    The minion's pending key is accepted only if it matches the minion's key file on this host.
    """
    script = """
set -e
# Sync first: a running master would keep using an old library, or remember that it found none.
rm -rf /var/cache/salt/master/extmods
mkdir -p /var/cache/salt/master/proc
test "$1" = wheel || /opt/salt/bin/salt-run saltutil.sync_all "saltenv=$2" >/dev/null
# In Salt 3002, sync_all leaves out rosters.
test "$4" != 133 || /opt/salt/bin/salt-run saltutil.sync_roster "saltenv=$2" >/dev/null
# The add-ons create the Node before the kubelet registers it. Until then the Node has no capacity,
# so the kubelet would reject the static Pod and never retry it.
for i in $(seq 60); do
    test -z "$(/usr/local/bin/kubectl --kubeconfig=/etc/kubernetes/admin.conf get node bootstrap \
        --output='jsonpath={.status.allocatable.pods}' 2>/dev/null)" || break
    sleep 0.5
done
salt-master-container restart
install -D -m 0644 /etc/salt/pki/master/master.pub /etc/salt/pki/minion/minion_master.pub
install -m 0644 "$3/metalk8s/roles/node/files/salt-minion.service" /etc/systemd/system/salt-minion.service
systemctl daemon-reload
systemctl enable --quiet salt-minion
systemctl restart salt-minion
for i in $(seq 60); do
    # Check in every round: a concurrent request from the minion can make the key pending again.
    if test "$(cat /etc/salt/pki/minion/minion.pub)" = "$(cat /etc/salt/pki/master/minions_pre/bootstrap 2>/dev/null)"; then
        salt-key --yes --accept=bootstrap >/dev/null
    fi
    salt --timeout=2 bootstrap test.ping >/dev/null 2>&1 && exit 0
done
echo 'the bootstrap minion does not respond' >&2
exit 1
"""
    saltenv = lab.settings.saltenv
    arguments = [lab.settings.install, saltenv, f"{lab.settings.archive}/salt", lab.settings.tree]
    command = ["sh", "-c", script, "run", *arguments]
    lab.exec(BOOTSTRAP, command, timeout=COMMAND_TIMEOUT_S)

    jobs = [["saltutil.sync_all", f"saltenv={saltenv}"]]
    if lab.settings.tree != "own":
        # The API proxies of all nodes read the address of each master from the mine.
        jobs.append(["state.apply", "metalk8s.node.grains", f"saltenv={saltenv}"])
        jobs.append(["mine.update"])
        jobs.append(["state.apply", ",".join(ADD_ONS_SLS), f"saltenv={saltenv}"])
    for job in jobs:
        lab.exec(BOOTSTRAP, ["salt", "bootstrap", *job], timeout=COMMAND_TIMEOUT_S)


def _write_if_missing(lab: Lab, path: str, content: str) -> None:
    """Write a file on the bootstrap host, unless it exists: the user may have edited it."""
    if lab.exec(BOOTSTRAP, ["test", "-e", path], check=False).returncode:
        lab.write_file(BOOTSTRAP, path, content)


def _parse_state_failures(output: str) -> list[str]:
    """Return one message for each failed state in the JSON output of ``salt-call``."""
    try:
        states = json.loads(output)["local"]
    except (ValueError, KeyError, TypeError):
        return []
    if not isinstance(states, dict):
        # Salt returns a list of errors if it cannot compile the states.
        return [str(states)]
    return [
        f"{key}: {state['comment']}" for key, state in states.items() if not state.get("result")
    ]
