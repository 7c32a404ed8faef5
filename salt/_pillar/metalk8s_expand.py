"""External pillar that gives each node its roles, addresses and the secrets that its roles need.

The CA minion also receives the signing policies.

.. code-block:: yaml

    ext_pillar:
      - metalk8s_expand:
          master_id: bootstrap_master
          kubeconfig: /etc/salt/metalk8s-expand.kubeconfig

The cluster description (``metalk8s:cluster``) and the declared nodes come from the pillar of
``master_id``, and the registered Nodes come from the API. The minion's own pillar is never read,
because a minion can override it.
"""

from metalk8s_expand.loader import detect_mixed_installation
from metalk8s_expand.standalone.node_pillar import compile_pillar

__virtualname__ = "metalk8s_expand"


def __virtual__():
    reason = detect_mixed_installation(__file__)
    return (False, reason) if reason else __virtualname__


def ext_pillar(minion_id, pillar, master_id=None, kubeconfig="/etc/kubernetes/admin.conf"):
    """Return the pillar data of ``minion_id``, which is empty if ``metalk8s:cluster`` is not set.

    master_id
        ID under which the master's own pillar is compiled, ``<id>_master``. By default, it is
        derived from the master's configuration.

    kubeconfig
        Kubeconfig that permits reading Nodes. While the file is missing, the bootstrap node is the
        only node. If the API is unreachable, the pillar contains the error as
        ``metalk8s:api_error`` and the data for renewing certificates, but nothing about other
        nodes.
    """
    return compile_pillar(__opts__, minion_id, master_id, kubeconfig)
