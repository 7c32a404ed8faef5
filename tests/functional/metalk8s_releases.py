"""The deployment of each MetalK8s release, as a small variant of the lab's imitation.

The variants before 133.0.18 can be rendered, but do not run in the lab.
"""

from __future__ import annotations

import shutil
import sys
from pathlib import Path

from tests.extension import ROOT

# The lab is not an installed package.
sys.path.insert(0, str(ROOT / "lab"))

from metalk8s_lab import imitation_133

DEPLOY_NODE = "metalk8s/orchestrate/deploy_node.sls"
DEFAULTS = "metalk8s/defaults.yaml"
PROBLEM_DETECTOR = "metalk8s/addons/node-problem-detector"
# Its peers are all nodes in the mine, whether or not their deployment has finished.
PEERS_MAP = """{%- set addresses = salt.saltutil.runner("mine.get", tgt="*", fun="workload_plane_ip") %}
List the peers for WorkloadPlaneNetworkUnavailable:
  metalk8s_kubernetes.object_present:
    - manifest:
        apiVersion: v1
        kind: ConfigMap
        metadata: {name: npd-wp-peers, namespace: metalk8s-monitoring}
        data: {peers: {{ addresses.items() | map("join", " ") | join("\\n") | json }}}
"""


def _remove_state(state_id: str) -> tuple[str, str]:
    return rf"^{state_id}:\n(?: .*\n)+", ""


def _copy_imitation(tree: Path) -> None:
    shutil.copytree(ROOT / "lab/metalk8s_134/metalk8s", tree / "metalk8s", dirs_exist_ok=True)


def _revert_to_133_0_14(tree: Path) -> None:
    """Take node-problem-detector's peers from a ConfigMap, which each deployment rewrites."""
    (tree / PROBLEM_DETECTOR / "deployed/wp-monitor.sls").write_text(PEERS_MAP)
    monitor = (("PodNetworkUnavailable", "WorkloadPlaneNetworkUnavailable"),)
    imitation_133.patch_files(tree, {f"{PROBLEM_DETECTOR}/files/monitor.py": monitor})


def _revert_to_133_0_13(tree: Path) -> None:
    """Remove the version annotations, so that no state requires the disruptive ones."""
    deployment = (
        _remove_state("Mark node .* as being deployed .*"),
        _remove_state("Mark node .* as running .*"),
        _remove_state("Explain the stale marker .*"),
        (r"^.*set in_progress, applied.*\n", ""),
    )
    imitation_133.patch_files(tree, {DEPLOY_NODE: deployment})


def _revert_to_129(tree: Path) -> None:
    """Remove node-problem-detector, and restore the requirements on hosts of 128 and 129."""
    shutil.rmtree(tree / PROBLEM_DETECTOR)
    deployment = (
        _remove_state("Update NPD workload plane peers"),
        # The original names the wrong state module in this requisite.
        (r"metalk8s_cordon(: Cordon the node\n\{% endif)", r"salt\1"),
    )
    defaults = (
        (r"sysctl_values:\n", r"\g<0>      net.bridge.bridge-nf-call-iptables: 1\n"),
        (r"sysctl_values:\n", r"\g<0>      net.bridge.bridge-nf-call-ip6tables: 1\n"),
        (r"iptables-nft, socat", "iptables"),
        (r"containerd: null", "containerd.io: null"),
        (r"^ +runc: null\n", ""),
        (r"expected: calico", "expected: calico-node"),
    )
    imitation_133.patch_files(tree, {DEPLOY_NODE: deployment, DEFAULTS: defaults})


# Each function modifies the result of the one before it. 128 has the same deployment as 129.
RELEASES = {
    "134.0.5": _copy_imitation,
    "133.0.18": imitation_133.patch_deployment,
    "133.0.14": _revert_to_133_0_14,
    "133.0.13": _revert_to_133_0_13,
    "129.0.0": _revert_to_129,
}


def write_tree(release: str, tree: Path) -> None:
    """Write the states of one of ``RELEASES`` to the file root ``tree``."""
    for name, modify in RELEASES.items():
        modify(tree)
        if name == release:
            return
    raise KeyError(release)
