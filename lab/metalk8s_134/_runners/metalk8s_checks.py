"""Check the cluster before an upgrade."""

from salt.exceptions import CheckError


def upgrade(dest_version, saltenv):
    """Return True if every Node is Ready and its minion responds. Other minions are ignored."""
    from kubernetes import client, config

    config.load_kube_config(__opts__["kubernetes.kubeconfig"])
    nodes = {node.metadata.name: node for node in client.CoreV1Api().list_node().items}
    responses = __salt__["salt.execute"](list(nodes), "test.ping", tgt_type="list")
    problems = []
    if saltenv != f"metalk8s-{dest_version}":
        problems.append(f"{saltenv} is not the saltenv of {dest_version}")
    for name, node in nodes.items():
        conditions = {entry.type: entry.status for entry in node.status.conditions or ()}
        if conditions.get("Ready") != "True":
            problems.append(f"the Node {name} is not Ready")
        if responses.get(name) is not True:
            problems.append(f"the minion {name} does not respond")
    if problems:
        raise CheckError("\n".join(problems))
    return True
