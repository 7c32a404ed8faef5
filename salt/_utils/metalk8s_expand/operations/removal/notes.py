"""Tell the operator what a removal has left: unwiped hosts, and nodes that it has not finished."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from metalk8s_expand.cluster.certificates import signing_policies
from metalk8s_expand.cluster.nodes import cordon, roles
from metalk8s_expand.deployments.cluster_wide.removal import HOST_FILES
from metalk8s_expand.operations.removal.operation import Batch
from metalk8s_expand.platform.console.formatting import format_names
from metalk8s_expand.platform.errors import UnreachableError
from metalk8s_expand.platform.messages import Hint, Notice, Text, build_command, to_notice
from metalk8s_expand.runs.steps import StepName
from metalk8s_expand.runs.unfinished import observe_removal

MASTER_KEYS = (f"{signing_policies.PKI}/sa.key", "/etc/kubernetes/encryption.conf")


def list_notes(batch: Batch) -> Iterator[Notice]:
    plan, request = batch.plan, batch.plan.request
    abandoned: dict[tuple[str, ...], list[str]] = {}
    declared = []
    for node in plan.leaving:
        name, inventory = node.name, node.inventory
        if name in batch.errors or name in batch.skipped:
            yield _describe_failure(batch, name)
            continue
        if inventory.host_abandoned and inventory.presence.is_only_prepared:
            message = f"the prepared host of {name} was not wiped, but its minion is not trusted"
            advice = "" if request.reuses_name else Hint("; ", _advise_on_return("it"))
            yield Notice("host-not-wiped", Hint(message, advice))
        elif inventory.host_abandoned:
            abandoned.setdefault(inventory.roles, []).append(name)
        if name in batch.settings.nodes:
            declared.append(name)
    for node_roles, names in abandoned.items():
        yield from map(to_notice, _describe_abandoned(names, node_roles, request.reuses_name))
    # A replacement has its own notes on these.
    if declared and not request.replacement:
        listed = format_names(declared)
        message = f"the declaration still lists {listed}, which stays out; delete it there"
        yield Notice("node-still-declared", message)
    if not plan.pending_work and not request.replacement:
        gone = [node.name for node in plan.nodes if not node.steps]
        yield from (to_notice(f"{name} does not exist: nothing to do") for name in gone)


def _describe_abandoned(
    names: Sequence[str], node_roles: Sequence[str], is_name_reused: bool
) -> Iterator[Text]:
    host = f"the {'old ' if is_name_reused else ''}host of {format_names(names)}"
    is_master = roles.MASTER in node_roles
    certificates = ", ".join(signing_policies.get_certificate_templates(node_roles))
    keys = f", and the keys {' and '.join(MASTER_KEYS)}" if is_master else ""
    yield (
        f"wipe or destroy the disk in {host}: it holds the certificates {certificates}, which"
        f" cannot be revoked{keys}. If another person may have read it, see"
        " docs/compromised-node.md"
    )
    if is_master:
        yield from (f"the disk also holds {secret}" for secret in HOST_FILES.master_secrets)
    if is_name_reused:
        yield f"keep {host} off the network until it is wiped: it would act as the new node"
    else:
        yield _advise_on_return(host)


def _advise_on_return(host: str) -> Hint:
    # By then, the name may belong to a replacement, so only ``health`` can give a safe command.
    return Hint(f"if {host} starts again, find out how to wipe it: ", build_command("health"))


def _describe_failure(batch: Batch, name: str) -> Notice:
    """Describe the state in which a failed removal has left the node, and how to continue."""
    if all(step.name == StepName.GUARD for step in batch.steps.get(name, ())):
        return to_notice(f"this run has not changed {name}")
    # A request that has failed may still have taken effect, so only the Node can tell.
    try:
        node = batch.run.cluster.kube.node(name)
    except UnreachableError:
        message = Hint("may be partly removed; see what is left to do: ", build_command("health"))
        return Notice("node-partly-removed", message, name, f"{name} ")
    removal = observe_removal(batch.run.journal.record, name, node, batch.settings.nodes)
    is_cordoned = cordon.is_cordoned(node or {})
    if not removal.is_dismantled and not is_cordoned:
        return to_notice(f"nothing of {name} was removed")
    state = "is partly removed" if removal.is_dismantled else "is intact"
    message = Hint(state, " and stays cordoned; " if is_cordoned else "; ", removal.advice)
    return Notice("node-partly-removed", message, name, f"{name} ")
