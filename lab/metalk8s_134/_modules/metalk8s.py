"""Query the MetalK8s pillar."""

from salt.exceptions import CommandExecutionError
from salt.utils.data import traverse_dict_and_list


def minions_by_role(role, nodes=None):
    """Return the names of all Nodes with this role, in the order in which the API lists them."""
    if nodes is None:
        nodes = __pillar__["metalk8s"]["nodes"]
    return sorted(name for name, node in nodes.items() if role in node["roles"])


def check_pillar_keys(keys, raise_error=True):
    """Return whether a newly compiled pillar has a value for all these keys.

    If any is missing and ``raise_error`` is true, raise CommandExecutionError instead.
    """
    pillar = __salt__["pillar.items"]()
    missing = [key for key in keys if not traverse_dict_and_list(pillar, key, delimiter=".")]
    if missing and raise_error:
        raise CommandExecutionError(f"the pillar has no {', '.join(missing)}")
    return not missing
