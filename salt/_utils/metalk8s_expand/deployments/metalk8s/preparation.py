"""Prepare a host with the states of ``deploy_node`` that need no Node.

Their arguments differ between releases, so they run as the release renders them.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterable, Iterator, Mapping
from typing import Any

from metalk8s_expand.cluster import coredns
from metalk8s_expand.cluster.health.pod_network import MONITOR_APP
from metalk8s_expand.cluster.hosts.minion_key import RESPONSE_TIMEOUT_S
from metalk8s_expand.cluster.nodes import health, roles
from metalk8s_expand.cluster.nodes.spec import NodeSpec
from metalk8s_expand.deployments.interface.traits import PreparationStates
from metalk8s_expand.deployments.metalk8s import host_check, releases
from metalk8s_expand.deployments.metalk8s.adjustments import known_states
from metalk8s_expand.deployments.metalk8s.adjustments.known_states import (
    CHECK_HOST,
    JOB_TIMEOUT_S,
    ON_MINION,
    OVER_SSH,
    SYNC,
    State,
    States,
)
from metalk8s_expand.platform.kubernetes.client import Kube
from metalk8s_expand.platform.kubernetes.objects import SYSTEM_NAMESPACE, get_name
from metalk8s_expand.platform.salt import generated_sls
from metalk8s_expand.platform.salt.file_server import FileServer
from metalk8s_expand.platform.salt.minions import PING
from metalk8s_expand.platform.salt.saltenv import PREPARE_NODE_SLS, format_saltenv
from metalk8s_expand.runs.context import RunContext

INSTALL_STATE_ID = "Install the packages"
# A highstate syncs by itself. But the minion only reports to the mine once its pillar has the Node.
_PILLAR_REFRESH = {"name": "saltutil.refresh_pillar", "kwarg": {"wait": True, "timeout": 180}}

# Only the release's macro knows the references of the images. One job pulls them all, because each
# state job makes the master compile a pillar.
_SOURCE = """#!jinja|yaml
{%- set options = pillar.orchestrate %}
{%- from "metalk8s/map.jinja" import repo with context %}
{%- from options.image_macro import build_image_name with context %}
{%- set pulls = {} %}
{%- for name in options.images if name in repo.images %}
{%- set image = {"name": build_image_name(name) | trim} %}
{%- do pulls.update({"Pull " ~ name: {"containerd": ["image_managed", image]}}) %}
{%- endfor %}
{% for state_id, state in options.states %}
{{ state_id | json }}: {{ state | json }}
{% endfor %}
Pull the images:
  salt.function:
    - name: state.high
    - tgt: {{ options.node_name | json }}
    - kwarg: {{ {"data": pulls, "saltenv": saltenv} | json }}
    - timeout: {{ options.job_timeout }}
    - require:
      - salt: {{ options.states[-1][0] | json }}
"""


def select_states(
    files: FileServer, version: str, minion_down: States, minion_up: States
) -> PreparationStates | None:
    """Split the deployment, as rendered for both cases. Return None if it is not recognized."""
    needed = (releases.KUBELET_PACKAGES, releases.SYSTEM_SETTINGS, releases.IMAGE_MACRO)
    # MetalK8s accepts any key with the node's name. A preparation verifies the key instead.
    replaced = {*OVER_SSH, known_states.ACCEPT_KEY, *ON_MINION}
    unknown = {*known_states.find_unknown(minion_down), *known_states.find_unknown(minion_up)}
    # Once the minion responds, the deployment never runs these.
    only_for_new = minion_down.keys() - minion_up.keys()
    is_recognized = (
        # Salt would run the saltenv's own SLS instead of the generated one.
        not files.has_sls(PREPARE_NODE_SLS, format_saltenv(version))
        and all(sls.exists(files.has_sls, version) for sls in needed)
        and replaced.isdisjoint(unknown)
        and {CHECK_HOST, known_states.INSTALL_MINION} <= only_for_new <= replaced
        and {SYNC, known_states.CONFIGURE_MINION, known_states.WAIT_FOR_MINION} <= set(minion_down)
    )
    if not is_recognized:
        return None
    on_minion = {key: state for key, state in minion_down.items() if key in ON_MINION}
    # The grains are set again, because the host's addresses may change while it waits.
    not_repeated = {SYNC, known_states.SET_GRAINS, *only_for_new}
    return PreparationStates(
        over_ssh={key: state for key, state in minion_down.items() if key in OVER_SSH},
        on_minion=on_minion,
        repeated=tuple(key for key in on_minion if key not in not_repeated),
        overrides={SYNC: _PILLAR_REFRESH},
    )


def set_up(run: RunContext, node: NodeSpec, states: PreparationStates) -> Mapping[str, object]:
    """Store the SLS of the preparation, and return the pillar with this host's states."""
    cluster, name = run.cluster, node.name
    generated_sls.store(cluster.opts, PREPARE_NODE_SLS, _SOURCE)
    minions = cluster.minions()
    has_minion = cluster.keys().is_verified(name)
    with run.keep_alive():
        responds = has_minion and minions.run_job([name], PING, []).get(name) is True
    wanted = [releases.KUBELET_PACKAGES, releases.SYSTEM_SETTINGS, releases.M2CRYPTO]
    if node.is_master:
        wanted.append(releases.KUBECTL)
    sls = [each.name for each in wanted if each.exists(cluster.files.has_sls, node.version)]

    sequence: dict[str, State] = {
        # As in MetalK8s's upgrade, a minion that responds takes itself to the new version.
        **({} if responds else _insert_name(states.over_ssh, name)),
        "Accept the host's key": {
            "metalk8s_expand_key.accepted": {"name": name, "timeout": RESPONSE_TIMEOUT_S}
        },
        **_insert_name(states.on_minion, name),
        INSTALL_STATE_ID: {
            "salt.state": {"sls": sls, "saltenv": format_saltenv(node.version), "tgt": name}
        },
    }
    if has_minion:
        # The check comes last, because the packages of the previous version may count as conflicts.
        sequence.pop(CHECK_HOST, None)
        check = {"name": known_states.CHECK_FUNCTION, "kwarg": host_check.build_arguments(node)}
        sequence["Check the host"] = {"salt.function": {**check, "tgt": name}}
    return {
        "states": list(_chain(sequence)),
        "images": list(states.images),
        "image_macro": f"{releases.IMAGE_MACRO.name.replace('.', '/')}.sls",
        "job_timeout": JOB_TIMEOUT_S,
    }


def _insert_name(states: States, name: str) -> States:
    return dict(json.loads(json.dumps(states).replace(known_states.SAMPLE_NAME, name)))


def _chain(states: States) -> Iterator[list[object]]:
    """Yield each ID with its state as in an SLS, requiring only the state before it."""
    previous: list[dict[str, str]] = []
    for state_id, state in states.items():
        declarations = {}
        for function, rendered in state.items():
            arguments = {key: rendered[key] for key in rendered if key not in known_states.ORDERING}
            if state_id == SYNC:
                # A new minion restarts in the background, and can lose its first job.
                arguments.setdefault("retry", {"attempts": 3, "interval": 5})
            if known_states.has_short_timeout(function, arguments):
                arguments["timeout"] = JOB_TIMEOUT_S
            if previous:
                arguments["require"] = previous
            declarations[function] = [{key: value} for key, value in arguments.items()]
            previous = [{function.partition(".")[0]: state_id}]
        yield [state_id, declarations]


class ClusterImages:
    """The images of kube-system's DaemonSets, the network monitor, CoreDNS and the static Pods.

    Only their names are used, such as ``etcd``. The node's saltenv supplies the registry and the
    tag, and images that it does not have are left to the kubelet.
    """

    def __init__(self, kube: Kube) -> None:
        # The container runtime needs "pause", so no Pod lists it.
        self._common = {"pause", MONITOR_APP} | _list_images(kube.daemon_sets(SYSTEM_NAMESPACE))
        self._dns = _list_images([kube.get(coredns.DEPLOYMENT) or {}])
        # The bootstrap node has every role, and so every static Pod.
        self._by_static_pod = {
            get_name(pod).removesuffix(f"-{node}"): _list_images([pod])
            for node in map(get_name, kube.nodes(roles.format_label_key(roles.BOOTSTRAP)))
            for pod in kube.list_cached_pods(node)
        }

    def select(self, node_roles: tuple[str, ...]) -> tuple[str, ...]:
        pods = [pod for role in node_roles for pod in health.STATIC_PODS.get(role, ())]
        static = [self._by_static_pod.get(pod, ()) for pod in (releases.PROXY_POD, *pods)]
        dns = self._dns if roles.INFRA in node_roles else ()
        return tuple(sorted(self._common.union(dns, *static)))


def _list_images(workloads: Iterable[Mapping[str, Any]]) -> set[str]:
    """Return the names of the images of Pods, or of controllers' Pod templates."""
    references = []
    for workload in workloads:
        spec = workload.get("spec") or {}
        spec = (spec.get("template") or {}).get("spec") or spec
        containers = [*(spec.get("initContainers") or ()), *(spec.get("containers") or ())]
        references += [each["image"] for each in containers if each.get("image")]
    return {re.split("[:@]", reference.rpartition("/")[2])[0] for reference in references}
