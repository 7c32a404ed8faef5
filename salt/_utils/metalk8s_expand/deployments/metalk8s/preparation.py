"""Check and prepare a host with MetalK8s's own states, before it has a Node."""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from typing import Any

from metalk8s_expand.cluster.config.settings import Settings
from metalk8s_expand.cluster.context import ClusterContext
from metalk8s_expand.cluster.hosts import roster
from metalk8s_expand.cluster.hosts.minion_key import RESPONSE_TIMEOUT_S
from metalk8s_expand.cluster.nodes import roles
from metalk8s_expand.cluster.nodes.spec import NodeSpec
from metalk8s_expand.deployments.interface.traits import PreparationStates
from metalk8s_expand.deployments.metalk8s import leftovers, releases
from metalk8s_expand.deployments.metalk8s.adjustments import host_states
from metalk8s_expand.deployments.metalk8s.adjustments.host_states import (
    CHECK_FUNCTION,
    JOB_TIMEOUT_S,
    chain_states,
    omit_host_check,
)
from metalk8s_expand.deployments.metalk8s.adjustments.inspection import SAMPLE_NAME
from metalk8s_expand.deployments.metalk8s.adjustments.state_calls import (
    States,
    list_calls,
    list_declarations,
)
from metalk8s_expand.platform.errors import UnreachableError
from metalk8s_expand.platform.messages import Notice
from metalk8s_expand.platform.salt import generated_sls
from metalk8s_expand.platform.salt.minions import BATCH_SIZE, PING, find_unresponsive_minions
from metalk8s_expand.platform.salt.orchestration_result import (
    find_minion_failures,
    summarize_return,
)
from metalk8s_expand.platform.salt.salt_ssh import ROSTER
from metalk8s_expand.platform.salt.saltenv import PREPARATION, format_saltenv
from metalk8s_expand.runs.context import RunContext

INSTALL_STATE_ID = "Install the packages"
CHECK_TIMEOUT_S = 120.0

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


def set_up(run: RunContext, node: NodeSpec, states: PreparationStates) -> Mapping[str, object]:
    """Store the SLS of the preparation, and return the pillar with this host's states."""
    cluster = run.cluster
    generated_sls.store(cluster.opts, PREPARATION, _SOURCE)
    minions = cluster.minions()
    has_minion = cluster.keys().is_verified(node.name)
    with run.keep_alive():
        responds = has_minion and minions.run_job([node.name], PING, []).get(node.name) is True

    # As in MetalK8s's upgrade, a minion that responds takes itself to the new version.
    high = {} if responds else _insert_name(states.over_ssh, node)
    if has_minion:
        high = omit_host_check(high)
    high["Accept the host's key"] = _declare(
        "metalk8s_expand_key.accepted", name=node.name, timeout=RESPONSE_TIMEOUT_S
    )
    high.update(_insert_name(states.on_minion, node))
    high[INSTALL_STATE_ID] = _declare(
        "salt.state",
        sls=_list_sls(cluster, node),
        saltenv=format_saltenv(node.version),
        tgt=node.name,
    )
    if has_minion:
        # This comes last, because the packages of the previous version may count as conflicts.
        high["Check the host"] = _declare(
            "salt.function", name=CHECK_FUNCTION, kwarg=_build_check_arguments(node), tgt=node.name
        )

    macro = releases.IMAGE_MACRO.name
    return {
        "states": chain_states(high),
        "images": list(states.images),
        "image_macro": f"{macro.replace('.', '/')}.sls",
        "job_timeout": JOB_TIMEOUT_S,
    }


def check_hosts(cluster: ClusterContext, nodes: Sequence[NodeSpec]) -> dict[str, str]:
    """Run MetalK8s's checks of a new host on these minions. Return the failures by name.

    A minion that is down is left out, because the run that brings it back checks it.
    """
    groups: dict[object, list[NodeSpec]] = {}
    for node in nodes:
        groups.setdefault((node.version, node.roles), []).append(node)
    minions = cluster.minions()
    returns = {}
    for group in groups.values():
        keywords = {**_build_check_arguments(group[0]), "raises": False, "__kwarg__": True}
        for start in range(0, len(group), BATCH_SIZE):
            names = [node.name for node in group[start : start + BATCH_SIZE]]
            returns.update(minions.run_job(names, CHECK_FUNCTION, [keywords], CHECK_TIMEOUT_S))
    silent = [node.name for node in nodes if node.name not in returns]
    for name in set(silent).difference(find_unresponsive_minions(minions, silent)):
        returns[name] = f"its minion responds, but {CHECK_FUNCTION} did not return"
    return {name: summarize_return(value) for name, value in returns.items() if value is not True}


def _build_check_arguments(node: NodeSpec) -> dict[str, object]:
    # By default, MetalK8s reads both from the Node, which does not exist yet.
    return {"saltenv": format_saltenv(node.version), "roles": list(node.roles)}


def _list_sls(cluster: ClusterContext, node: NodeSpec) -> list[str]:
    has_sls = cluster.files.has_sls
    wanted = [releases.KUBELET_PACKAGES, releases.SYSTEM_SETTINGS, releases.M2CRYPTO]
    if roles.MASTER in node.roles:
        wanted.append(releases.KUBECTL)
    return [sls.name for sls in wanted if sls.exists(has_sls, node.version)]


def _insert_name(states: Mapping[str, Any], node: NodeSpec) -> dict[str, Any]:
    return dict(json.loads(json.dumps(states).replace(SAMPLE_NAME, node.name)))


def _declare(function: str, **arguments: object) -> dict[str, list[object]]:
    module, _, name = function.partition(".")
    return {module: [name, *({key: value} for key, value in arguments.items())]}


def check_new_host(
    run: RunContext, settings: Settings, node: NodeSpec, states: PreparationStates
) -> list[Notice]:
    """Run the states up to MetalK8s's check over salt-ssh. Stop at the first that fails."""
    run.progress(node.name, "plan", "running MetalK8s's own check of the new host")
    opts = run.cluster.opts
    # The name may still be that of the old node, whose pillar has secrets.
    target = node.address
    leftovers.clear_salt(run, settings, node)
    roster.store_entry(opts, settings, node, target)
    try:
        for command in _list_commands(states.over_ssh, node):
            with run.keep_alive(interruptible=True):
                result = run.cluster.salt_ssh().run(ROSTER, target, command)
            problems = list(find_minion_failures({target: result}))
            # A sync returns the names of modules, which look like a list of errors.
            if problems and command[0] != host_states.SYNC_GRAINS_FUNCTION:
                with suppress(UnreachableError):
                    leftovers.clear_salt(run, settings, node)
                return problems
    finally:
        roster.delete_entry(opts, target)
    # The cached grains have the address as their ID, which the new minion would inherit.
    leftovers.clear_salt(run, settings, node)
    return []


def _list_commands(states: States, node: NodeSpec) -> Iterator[list[str]]:
    for state_id, state in states.items():
        is_raw = any(each.get(host_states.RAW_SHELL) for _, each in list_declarations(state))
        for call in list_calls(state_id, state):
            if is_raw:
                yield ["--raw-shell", call.function]
            elif sls := call.list_applied_sls():
                yield ["state.sls", ",".join(sls), f"saltenv={format_saltenv(node.version)}"]
            else:
                keywords = [
                    f"{name}={value if isinstance(value, str) else json.dumps(value)}"
                    for name, value in call.keywords.items()
                ]
                yield [call.function, *keywords]
            if call.function == host_states.CHECK_FUNCTION:
                return
